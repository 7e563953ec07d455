"""Convolutional image models.

Every layer has the role `block`, so a pipeline can be split between any two.

Start with `layer_builder.py`, which chains operators and tracks their shapes, and with `alexnet.py`
as its simplest use. Most other modules build one family of models.
"""

from rehearsal.models.convolutional.alexnet import alexnet
from rehearsal.models.convolutional.amoebanet import amoebanet_d
from rehearsal.models.convolutional.inception import bn_inception, googlenet, inception_v3
from rehearsal.models.convolutional.lenet import lenet5
from rehearsal.models.convolutional.overfeat import overfeat
from rehearsal.models.convolutional.resnet import resnet, resnext
from rehearsal.models.convolutional.unet import unet
from rehearsal.models.convolutional.vgg import vgg

__all__ = [
    "alexnet",
    "amoebanet_d",
    "bn_inception",
    "googlenet",
    "inception_v3",
    "lenet5",
    "overfeat",
    "resnet",
    "resnext",
    "unet",
    "vgg",
]
