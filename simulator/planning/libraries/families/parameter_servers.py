"""The parameter servers of TensorFlow and MXNet.

Source: TensorFlow, `training/device_setter.py`; MXNet, `kvstore_dist.h`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.families.pytorch import DDP_SUPPORT
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits

LIBRARIES = (
    Library(
        name="tensorflow",
        defaults={
            "training.precision": "fp32",
            "training.gradient_precision": "fp32",
            "synchronization.scheme": "parameter-server",
            "synchronization.whole_variables": True,
            "synchronization.pull": "before-use",
        },
        traits=Traits(uses_grpc=True),
        support=replace(
            DDP_SUPPORT,
            version="TensorFlow (07ca5807)",
            source="tensorflow/python/training/device_setter.py",
        ),
    ),
    Library(
        name="mxnet",
        defaults={
            "training.precision": "fp32",
            "training.gradient_precision": "fp32",
            "synchronization.scheme": "parameter-server",
            "synchronization.sum_on": "device",
        },
        support=replace(
            DDP_SUPPORT, version="MXNet (b84609d3)", source="src/kvstore/kvstore_dist.h"
        ),
    ),
)
