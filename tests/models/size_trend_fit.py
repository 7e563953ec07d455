"""Fit the trend of `models/size_trend.py` to the catalogue."""

from __future__ import annotations

from functools import cache
from itertools import pairwise
from math import exp, log, sqrt
from statistics import linear_regression

from rehearsal.models.catalogue import create_model, model_names
from rehearsal.models.model import Model
from rehearsal.models.size_trend import REFERENCE_SIZE, PowerLaw, SizeTrend

_MIN_PARAMETERS = 1e9  # smaller models are mostly embeddings, and are made deep for phones


@cache
def list_dense_models(left_out: tuple[str, ...] = ()) -> list[Model]:
    """Return one text model for each distinct shape, except those whose names start as given."""
    by_shape = {}
    for name in model_names():
        model = create_model(name)
        shape = model.shape
        if name.startswith(left_out) or not shape or model.parameters < _MIN_PARAMETERS:
            continue
        is_plain = not (shape.experts or shape.kinds or shape.recurrence)
        if is_plain and shape.traits.is_gated and not (shape.vision or shape.idle_encoders):
            by_shape[shape.layers, shape.hidden, shape.feed_forward] = model
    return sorted(by_shape.values(), key=lambda model: model.parameters)


def fit_trend(left_out: tuple[str, ...] = ()) -> SizeTrend:
    """Return the least-squares fits in logarithms, and the share that best tells tied models."""
    models = list_dense_models(left_out)
    sizes = [log(x.num_blocks * x.first_block.parameters / REFERENCE_SIZE) for x in models]

    def fit(dimension: str) -> PowerLaw:
        line = linear_regression(sizes, [log(getattr(x.shape, dimension)) for x in models])
        return PowerLaw(exp(line.intercept), line.slope)

    shapes = [(x.shape, x.parameters) for x in models if x.shape]
    shares = sorted((shape.vocabulary * shape.hidden / size, shape.tied) for shape, size in shapes)

    def count_misfits(limit: float) -> int:
        return sum(is_tied != (share > limit) for share, is_tied in shares)

    limits = [sqrt(low * high) for (low, _), (high, _) in pairwise(shares)]
    return SizeTrend(fit("layers"), fit("hidden"), min(limits, key=count_misfits))
