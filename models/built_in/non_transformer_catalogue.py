"""The catalogue of published models that are not transformers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from rehearsal.models.convolutional import (
    alexnet,
    amoebanet_d,
    bn_inception,
    googlenet,
    inception_v3,
    lenet5,
    overfeat,
    resnet,
    resnext,
    unet,
    vgg,
)
from rehearsal.models.model import Model
from rehearsal.models.non_transformers.autoencoder import COATES_MODELS, coates2013, le2012
from rehearsal.models.non_transformers.dlrm import (
    CRITEO_FREQUENT,
    CRITEO_KAGGLE,
    CRITEO_TERABYTE,
    build_dlrm,
)
from rehearsal.models.non_transformers.lstm import LstmShape, build_lstm

IMAGE_KEYS = ("image", "thinning")

_VGG = "Simonyan and Zisserman, arXiv:1409.1556, as in torchvision"
_RESNET = "He et al., arXiv:1512.03385, as in torchvision"
_RESNEXT = "Xie et al., arXiv:1611.05431, as in torchvision"
_GOOGLENET = "Szegedy et al., arXiv:1409.4842, as in torchvision"
_BN_INCEPTION = "Ioffe and Szegedy, arXiv:1502.03167, as in apache/mxnet"
_INCEPTION = "Szegedy et al., arXiv:1512.00567, as in torchvision"
_NO_AUXILIARY = "without the auxiliary heads"
_UNET = "kakaobrain/torchgpipe benchmarks/models/unet, images of 192 x 192"
_AMOEBANET = "kakaobrain/torchgpipe benchmarks/models/amoebanet, after arXiv:1802.01548"
_COATES = (
    "Coates et al., ICML 2013: parameter and GPU counts not checked against the paper,"
    " layer shapes assumed"
)
_ZAREMBA = (
    "Zaremba et al., arXiv:1409.2329 (not checked against the paper), two biases as in PyTorch"
)
_PADDLE = "PaddlePaddle benchmark/paddle/rnn/rnn.py; biases as in PyTorch"

# U-Net (B, C) and AmoebaNet-D (L, D) of torchgpipe's docs/benchmarks.rst; (18, 128) is
# of GPipe's table 3.
_UNETS = ((5, 64), (6, 72), (11, 128), (24, 128), (24, 160), (48, 160))
_AMOEBANETS = ((18, 128), (18, 208), (18, 256), (18, 416), (18, 544), (36, 544), (72, 512))
_LSTMS = {
    "lstm-ptb-medium": (LstmShape(2, 650, 35, 10_000), _ZAREMBA),
    "lstm-ptb-large": (LstmShape(2, 1500, 35, 10_000), _ZAREMBA),
} | {
    f"lstm-imdb-{hidden}": (
        LstmShape(2, hidden, 100, 30_000, 128, num_classes=2, has_dropout=False),
        _PADDLE,
    )
    for hidden in (256, 512, 1280)
}


class CatalogueEntry(NamedTuple):
    """The function that builds a published model, and a citation for its dimensions.

    Fields:
        allowed_overrides: Plan keys, which are passed to `build` as keyword arguments.
    """

    build: Callable[..., Model]
    source: str
    allowed_overrides: tuple[str, ...] = ()


NON_TRANSFORMERS: Mapping[str, CatalogueEntry] = {
    "lenet-5": CatalogueEntry(
        lenet5, "LeCun et al., Proceedings of the IEEE, 1998 (not checked against the paper)"
    ),
    "alexnet": CatalogueEntry(
        alexnet, "Krizhevsky, arXiv:1404.5997, as in torchvision", IMAGE_KEYS
    ),
    "overfeat-fast": CatalogueEntry(
        overfeat, "Sermanet et al., arXiv:1312.6229, as in soumith/convnet-benchmarks"
    ),
    **{
        f"vgg{depth}": CatalogueEntry(partial(vgg, depth), _VGG, IMAGE_KEYS)
        for depth in (11, 16, 19)
    },
    "googlenet": CatalogueEntry(googlenet, _GOOGLENET),
    "googlenet-no-aux": CatalogueEntry(
        partial(googlenet, has_auxiliary=False), f"{_GOOGLENET}; {_NO_AUXILIARY}"
    ),
    "bn-inception": CatalogueEntry(bn_inception, _BN_INCEPTION),
    "inception-v3": CatalogueEntry(inception_v3, _INCEPTION),
    "inception-v3-no-aux": CatalogueEntry(
        partial(inception_v3, has_auxiliary=False), f"{_INCEPTION}; {_NO_AUXILIARY}"
    ),
    **{
        f"resnet{depth}": CatalogueEntry(partial(resnet, depth), _RESNET, IMAGE_KEYS)
        for depth in (18, 34, 50, 101, 152)
    },
    **{
        f"resnext{depth}-{groups}x{width}d": CatalogueEntry(
            partial(resnext, depth, groups, width), _RESNEXT
        )
        for depth, groups, width in ((50, 32, 4), (101, 32, 4), (101, 32, 8), (101, 64, 4))
    },
    **{
        f"unet-{convs}-{channels}": CatalogueEntry(partial(unet, convs, channels), _UNET)
        for convs, channels in _UNETS
    },
    **{
        f"amoebanet-d-{layers}-{filters}": CatalogueEntry(
            partial(amoebanet_d, layers, filters), _AMOEBANET
        )
        for layers, filters in _AMOEBANETS
    },
    "le2012": CatalogueEntry(
        le2012,
        (
            "Le et al., arXiv:1112.6209: receptive fields and feature maps not checked"
            " against the paper, strides assumed"
        ),
        IMAGE_KEYS,
    ),
    **{
        name: CatalogueEntry(partial(coates2013, name), _COATES, IMAGE_KEYS)
        for name in COATES_MODELS
    },
    **{
        name: CatalogueEntry(partial(build_lstm, name, shape), source)
        for name, (shape, source) in _LSTMS.items()
    },
    "dlrm-criteo-frequent": CatalogueEntry(
        partial(build_dlrm, "dlrm-criteo-frequent", CRITEO_FREQUENT),
        (
            "NVIDIA/DeepLearningExamples, PyTorch/Recommendation/DLRM, small model:"
            " dlrm-criteo-terabyte with a frequency threshold of 15"
        ),
    ),
    "dlrm-criteo-kaggle": CatalogueEntry(
        partial(build_dlrm, "dlrm-criteo-kaggle", CRITEO_KAGGLE),
        (
            "facebookresearch/dlrm bench/dlrm_s_criteo_kaggle.sh; embedding table"
            " sizes from public configurations"
        ),
    ),
    "dlrm-criteo-terabyte": CatalogueEntry(
        partial(build_dlrm, "dlrm-criteo-terabyte", CRITEO_TERABYTE),
        (
            "MLPerf DLRM with one lookup per embedding table; dimensions from public"
            " torchrec_dlrm scripts"
        ),
    ),
}
