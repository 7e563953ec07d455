"""A small network on handwritten digits: 64 pixels, 16 hidden units, 10 classes.

A pixel that is always 1 stands for the biases of the hidden units.

The data are those that scikit-learn ships; `digits.licence.txt` has credit and licence.
"""

from __future__ import annotations

import gzip
from functools import cache
from pathlib import Path
from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats, Integers

_DATA = Path(__file__).with_name("digits.csv.gz")
_PIXELS, _HIDDEN, _CLASSES = 65, 16, 10  # one pixel is always 1
_BLOCK = 240  # images at once: more would make BLAS start threads, which is slower
_DARKEST = 16.0
_SATURATED = 20.0  # from here on, tanh is 1 in double precision


class Digits:
    """Cross-entropy of a network of two layers; see `Problem`."""

    name: ClassVar[str] = "digits"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.2

    def __init__(self, seed: int) -> None:
        """Draw the first weights."""
        self._images, self._digits = read_digits()
        self.samples = len(self._digits)
        rng = np.random.default_rng(seed)
        first = rng.normal(0, _PIXELS**-0.5, _PIXELS * _HIDDEN)
        second = rng.normal(0, _HIDDEN**-0.5, _HIDDEN * _CLASSES)
        self.start: Floats = np.append(first, second)

    def loss(self, parameters: Floats) -> float:
        """Mean cross-entropy over all images [1]."""
        total = 0.0
        for first in range(0, self.samples, _BLOCK):
            block = slice(first, first + _BLOCK)
            _, scores = _forward(parameters, self._images[block])
            right = scores[self._digits[block], np.arange(scores.shape[1])]
            total += float((np.log(np.exp(scores).sum(axis=0)) - right).sum())
        return total / self.samples

    def gradient(self, parameters: Floats, samples: Integers) -> Floats:
        """Gradient of the mean cross-entropy over some images."""
        weight = 1 / samples.shape[-1]
        total = self._summed(parameters, samples[..., :_BLOCK], weight)
        for first in range(_BLOCK, samples.shape[-1], _BLOCK):
            block = samples[..., first : first + _BLOCK]
            total += self._summed(parameters, block, weight)
        return total

    gradients = gradient  # of a `StackedProblem`: all products broadcast

    def _summed(self, parameters: Floats, samples: Integers, weight: float) -> Floats:
        """Weighted sum of the gradients of some images."""
        images = self._images.take(samples, axis=0)
        hidden, scores = _forward(parameters, images)
        odds = np.exp(scores, out=scores)
        odds *= weight / odds.sum(axis=0)
        odds[self._digits[samples].ravel(), np.arange(samples.size)] -= weight
        error = np.ascontiguousarray(odds.T).reshape(*samples.shape, _CLASSES)
        inner = error @ _layers(parameters)[1].swapaxes(-1, -2)
        inner *= 1 - hidden * hidden
        total = np.empty(parameters.shape)
        first, second = _layers(total)
        np.matmul(images.swapaxes(-1, -2), inner, out=first)
        np.matmul(hidden.swapaxes(-1, -2), error, out=second)
        return total


@cache
def read_digits() -> tuple[Floats, Integers]:
    """Images with pixels from 0 to 1, the last always 1, and their digits."""
    with gzip.open(_DATA, "rt", encoding="ascii") as file:
        table = np.loadtxt(file, delimiter=",")
    digits = table[:, -1].astype(np.int64)
    table[:, -1] = _DARKEST
    return table / _DARKEST, digits


def _layers(parameters: Floats) -> tuple[Floats, Floats]:
    """Weights of either layer, as views; leading axes are kept."""
    stack, split = parameters.shape[:-1], _PIXELS * _HIDDEN
    first = parameters[..., :split].reshape(*stack, _PIXELS, _HIDDEN)
    return first, parameters[..., split:].reshape(*stack, _HIDDEN, _CLASSES)


def _forward(parameters: Floats, images: Floats) -> tuple[Floats, Floats]:
    """Hidden units, and logits less their maximum, with one column per image.

    NumPy reduces over ten long rows many times faster than within short ones.
    """
    first, second = _layers(parameters)
    hidden = _tanh(images @ first)
    scores = np.ascontiguousarray((hidden @ second).reshape(-1, _CLASSES).T)
    scores -= scores.max(axis=0)
    return hidden, scores


def _tanh(values: Floats) -> Floats:
    """1 - 2 / (exp(2 x) + 1) in place, which takes half the time of `np.tanh`."""
    np.minimum(values, _SATURATED, out=values)
    values *= 2
    np.exp(values, out=values)
    values += 1
    np.divide(2, values, out=values)
    return np.subtract(1, values, out=values)
