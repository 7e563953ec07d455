"""A small MLP on handwritten digits: 64 pixels, 16 hidden units, 10 classes.

An extra pixel that is always 1 provides the bias of the hidden layer.

The dataset is the one in scikit-learn; `digits.licence.txt` has credit and licence.
"""

from __future__ import annotations

import gzip
from functools import cache
from pathlib import Path
from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray

_DATA_PATH = Path(__file__).with_name("digits.csv.gz")
_NUM_PIXELS = 65  # one pixel is always 1
_HIDDEN_SIZE = 16
_NUM_CLASSES = 10
_BLOCK_SIZE = 240  # images per call; larger blocks make BLAS use threads, which is slower
_MAX_PIXEL_VALUE = 16.0
_TANH_SATURATION = 20.0  # from here on, tanh is 1 in double precision


class Digits:
    """Cross-entropy loss of a two-layer MLP; implements `Problem`."""

    name: ClassVar[str] = "digits"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.2

    def __init__(self, seed: int) -> None:
        """Load the dataset and initialize the weights."""
        self._images, self._labels = read_digits()
        self.samples = len(self._labels)
        rng = np.random.default_rng(seed)
        hidden_weight = rng.normal(0, _NUM_PIXELS**-0.5, _NUM_PIXELS * _HIDDEN_SIZE)
        output_weight = rng.normal(0, _HIDDEN_SIZE**-0.5, _HIDDEN_SIZE * _NUM_CLASSES)
        self.start: FloatArray = np.append(hidden_weight, output_weight)

    def loss(self, parameters: FloatArray) -> float:
        """Return the mean cross-entropy over all images."""
        loss_sum = 0.0
        for start in range(0, self.samples, _BLOCK_SIZE):
            block = slice(start, start + _BLOCK_SIZE)
            _, logits = _forward(parameters, self._images[block])
            label_logits = logits[self._labels[block], np.arange(logits.shape[1])]
            loss_sum += float((np.log(np.exp(logits).sum(axis=0)) - label_logits).sum())
        return loss_sum / self.samples

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean cross-entropy over `samples`."""
        weight = 1 / samples.shape[-1]
        gradient_sum = self._weighted_gradient_sum(parameters, samples[..., :_BLOCK_SIZE], weight)
        for start in range(_BLOCK_SIZE, samples.shape[-1], _BLOCK_SIZE):
            block = samples[..., start : start + _BLOCK_SIZE]
            gradient_sum += self._weighted_gradient_sum(parameters, block, weight)
        return gradient_sum

    gradients = gradient  # implements `StackedProblem`: all matmuls broadcast

    def _weighted_gradient_sum(
        self, parameters: FloatArray, samples: IntArray, weight: float
    ) -> FloatArray:
        images = self._images.take(samples, axis=0)
        hidden, logits = _forward(parameters, images)
        probs = np.exp(logits, out=logits)
        probs *= weight / probs.sum(axis=0)
        probs[self._labels[samples].ravel(), np.arange(samples.size)] -= weight
        logits_grad = np.ascontiguousarray(probs.T).reshape(*samples.shape, _NUM_CLASSES)
        hidden_grad = logits_grad @ _split_weights(parameters)[1].swapaxes(-1, -2)
        hidden_grad *= 1 - hidden * hidden
        gradient = np.empty(parameters.shape)
        hidden_weight_grad, output_weight_grad = _split_weights(gradient)
        np.matmul(images.swapaxes(-1, -2), hidden_grad, out=hidden_weight_grad)
        np.matmul(hidden.swapaxes(-1, -2), logits_grad, out=output_weight_grad)
        return gradient


@cache
def read_digits() -> tuple[FloatArray, IntArray]:
    """Return the images, scaled to [0, 1] with a final bias pixel, and the labels."""
    with gzip.open(_DATA_PATH, "rt", encoding="ascii") as file:
        pixels_and_labels = np.loadtxt(file, delimiter=",")
    labels = pixels_and_labels[:, -1].astype(np.int64)
    # The label column becomes the constant bias pixel.
    pixels_and_labels[:, -1] = _MAX_PIXEL_VALUE
    return pixels_and_labels / _MAX_PIXEL_VALUE, labels


def _split_weights(parameters: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return views of the two weight matrices, keeping any leading axes."""
    batch_shape = parameters.shape[:-1]
    split = _NUM_PIXELS * _HIDDEN_SIZE
    hidden_weight = parameters[..., :split].reshape(*batch_shape, _NUM_PIXELS, _HIDDEN_SIZE)
    return hidden_weight, parameters[..., split:].reshape(*batch_shape, _HIDDEN_SIZE, _NUM_CLASSES)


def _forward(parameters: FloatArray, images: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return the hidden activations and the max-shifted logits, a column per image.

    NumPy reduces across ten long rows many times faster than within short rows.
    """
    hidden_weight, output_weight = _split_weights(parameters)
    hidden = _tanh(images @ hidden_weight)
    logits = np.ascontiguousarray((hidden @ output_weight).reshape(-1, _NUM_CLASSES).T)
    logits -= logits.max(axis=0)
    return hidden, logits


def _tanh(values: FloatArray) -> FloatArray:
    """Compute tanh in place as 1 - 2 / (exp(2 x) + 1), twice as fast as `np.tanh`."""
    np.minimum(values, _TANH_SATURATION, out=values)
    values *= 2
    np.exp(values, out=values)
    values += 1
    np.divide(2, values, out=values)
    return np.subtract(1, values, out=values)
