"""NumPy optimizers, by their names in `training.optimizer`.

Source: Kingma and Ba, arXiv:1412.6980; Duchi, Hazan and Singer, Adaptive subgradient
methods, 2011; Nocedal and Wright, Numerical Optimization, algorithm 7.4 (from memory).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray

Optimizer = Callable[[FloatArray], FloatArray]
"""A stateful function from a gradient to the update that is subtracted from the parameters."""

_MOMENTUM = 0.9
_BETA2 = 0.999
_EPS = 1e-8
# These learning rates are relative to that of SGD.
_ADAM_LR_SCALE = 0.02
_ADAGRAD_LR_SCALE = 0.1


def sgd(lr: float) -> Optimizer:
    """Build a plain SGD optimizer."""
    return lambda gradient: lr * gradient


def momentum(lr: float) -> Optimizer:
    """Build SGD with momentum, scaled to match plain SGD on a constant gradient."""
    velocity: FloatArray | float = 0.0

    def step(gradient: FloatArray) -> FloatArray:
        nonlocal velocity
        velocity *= _MOMENTUM
        velocity += gradient
        return (1 - _MOMENTUM) * lr * velocity

    return step


def adam(lr: float) -> Optimizer:
    """Build an Adam optimizer with the default betas."""
    exp_avg: FloatArray | float = 0.0
    exp_avg_sq: FloatArray | float = 0.0
    num_steps = 0

    def step(gradient: FloatArray) -> FloatArray:
        nonlocal exp_avg, exp_avg_sq, num_steps
        num_steps += 1
        exp_avg *= _MOMENTUM
        exp_avg += (1 - _MOMENTUM) * gradient
        exp_avg_sq *= _BETA2
        exp_avg_sq += (1 - _BETA2) * gradient * gradient
        denom = np.sqrt(exp_avg_sq / (1 - _BETA2**num_steps))
        denom += _EPS
        update: FloatArray = (
            _ADAM_LR_SCALE * lr / (1 - _MOMENTUM**num_steps) * np.divide(exp_avg, denom)
        )
        return update

    return step


def adagrad(lr: float) -> Optimizer:
    """Build an Adagrad optimizer."""
    sum_of_squares: FloatArray | float = 0.0

    def step(gradient: FloatArray) -> FloatArray:
        nonlocal sum_of_squares
        # One buffer is reused for the squares, the denominator and the update.
        denom = np.square(gradient)
        sum_of_squares += denom
        np.sqrt(sum_of_squares, out=denom)
        denom += _EPS
        update: FloatArray = np.divide(gradient, denom, out=denom)
        update *= _ADAGRAD_LR_SCALE * lr
        return update

    return step


def lbfgs(lr: float, history_size: int) -> Optimizer:
    """Build an L-BFGS optimizer without line search.

    The first step is plain SGD with `lr`. Later steps are scaled by `min(lr, 1)`.
    """
    curvature_pairs: deque[tuple[FloatArray, FloatArray]] = deque(maxlen=history_size)
    previous: tuple[FloatArray, FloatArray] | None = None  # the last update and gradient

    def step(gradient: FloatArray) -> FloatArray:
        nonlocal previous
        if previous is not None:
            param_diff = -previous[0]
            grad_diff = gradient - previous[1]
            # Skip pairs without positive curvature; they would break the update.
            if param_diff @ grad_diff > _EPS * (grad_diff @ grad_diff):
                curvature_pairs.append((param_diff, grad_diff))
        update = (
            min(lr, 1.0) * _two_loop_recursion(gradient, curvature_pairs)
            if curvature_pairs
            else lr * gradient
        )
        previous = update, gradient
        return update

    return step


def _two_loop_recursion(
    gradient: FloatArray, curvature_pairs: deque[tuple[FloatArray, FloatArray]]
) -> FloatArray:
    """Multiply `gradient` by the L-BFGS approximation of the inverse Hessian."""
    direction = gradient
    alphas = []
    for param_diff, grad_diff in reversed(curvature_pairs):
        alpha = (param_diff @ direction) / (param_diff @ grad_diff)
        direction = direction - alpha * grad_diff
        alphas.append(alpha)
    param_diff, grad_diff = curvature_pairs[-1]
    direction = (param_diff @ grad_diff) / (grad_diff @ grad_diff) * direction
    for (param_diff, grad_diff), alpha in zip(curvature_pairs, reversed(alphas), strict=True):
        beta = (grad_diff @ direction) / (param_diff @ grad_diff)
        direction = direction + (alpha - beta) * param_diff
    return np.asarray(direction)


OPTIMIZERS: Mapping[str, Callable[[float], Optimizer]] = {
    "sgd": sgd,
    "momentum": momentum,
    "adam": adam,
    "adagrad": adagrad,
}
