"""Optimizers, by the names of `training.optimizer`: what they make of a gradient.

Source: Kingma and Ba, arXiv:1412.6980; Duchi, Hazan and Singer, Adaptive subgradient
methods, 2011; Nocedal and Wright, Numerical Optimization, algorithm 7.4 (from memory).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats

Optimizer = Callable[[Floats], Floats]
"""Gives what a gradient takes off the parameters, and keeps its state."""

_MOMENTUM = 0.9
_SECOND = 0.999
_TINY = 1e-8
_ADAM, _ADAGRAD = 0.02, 0.1  # their rates where SGD's is 1


def sgd(rate: float) -> Optimizer:
    """Plain gradient descent."""
    return lambda gradient: rate * gradient


def momentum(rate: float) -> Optimizer:
    """Descent with a velocity, which a constant gradient makes as fast as plain SGD."""
    velocity: Floats | float = 0.0

    def step(gradient: Floats) -> Floats:
        nonlocal velocity
        velocity *= _MOMENTUM
        velocity += gradient
        return (1 - _MOMENTUM) * rate * velocity

    return step


def adam(rate: float) -> Optimizer:
    """Adam, with the usual constants."""
    first: Floats | float = 0.0
    second: Floats | float = 0.0
    steps = 0

    def step(gradient: Floats) -> Floats:
        nonlocal first, second, steps
        steps += 1
        first *= _MOMENTUM
        first += (1 - _MOMENTUM) * gradient
        second *= _SECOND
        second += (1 - _SECOND) * gradient * gradient
        size = np.sqrt(second / (1 - _SECOND**steps))
        size += _TINY
        change: Floats = _ADAM * rate / (1 - _MOMENTUM**steps) * np.divide(first, size)
        return change

    return step


def adagrad(rate: float) -> Optimizer:
    """Adagrad: steps that shorten with the sum of all squares."""
    squares: Floats | float = 0.0

    def step(gradient: Floats) -> Floats:
        nonlocal squares
        size = np.square(gradient)
        squares += size
        np.sqrt(squares, out=size)
        size += _TINY
        change: Floats = np.divide(gradient, size, out=size)
        change *= _ADAGRAD * rate
        return change

    return step


def lbfgs(rate: float, history: int) -> Optimizer:
    """L-BFGS without a line search, whose first step is one of plain SGD.

    Args:
        rate: of that step; of later ones too, if it is below 1 [1].
        history: pairs of steps and gradients that it keeps [1].
    """
    pairs: deque[tuple[Floats, Floats]] = deque(maxlen=history)
    last: tuple[Floats, Floats] | None = None  # what was taken off, and its gradient

    def step(gradient: Floats) -> Floats:
        nonlocal last
        if last is not None:
            moved, turned = -last[0], gradient - last[1]
            if moved @ turned > _TINY * (turned @ turned):
                pairs.append((moved, turned))
        change = min(rate, 1.0) * _newton(gradient, pairs) if pairs else rate * gradient
        last = change, gradient
        return change

    return step


def _newton(gradient: Floats, pairs: deque[tuple[Floats, Floats]]) -> Floats:
    """Gradient times the inverse curvature that some steps have shown."""
    direction, parts = gradient, []
    for moved, turned in reversed(pairs):
        part = (moved @ direction) / (moved @ turned)
        direction = direction - part * turned
        parts.append(part)
    moved, turned = pairs[-1]
    direction = (moved @ turned) / (turned @ turned) * direction
    for (moved, turned), part in zip(pairs, reversed(parts), strict=True):
        back = (turned @ direction) / (moved @ turned)
        direction = direction + (part - back) * moved
    return direction


OPTIMIZERS: Mapping[str, Callable[[float], Optimizer]] = {
    "sgd": sgd,
    "momentum": momentum,
    "adam": adam,
    "adagrad": adagrad,
}
