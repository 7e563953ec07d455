"""Vendor peak FLOP/s, link rates and model sizes, independent of the simulator's own data."""

from itertools import pairwise
from pathlib import Path

FILES = Path(__file__).parent
CAPTURES = FILES / "captures"
DEVICE_FILE = str(FILES / "inputs" / "device.toml")
MACHINE_FILE = str(FILES / "inputs" / "profiles" / "machine.toml")


def _peaks(*tflops):
    return dict(zip(("fp32", "tf32", "fp16", "bf16", "fp8"), tflops, strict=False))


# Dense peak in TFLOP/s, by number format.
PEAK_TFLOPS = {
    "v100-sxm2-32gb": {"fp32": 15.7, "fp16": 125},
    "a100-sxm4-40gb": _peaks(19.5, 156, 312, 312),
    "a100-sxm4-80gb": _peaks(19.5, 156, 312, 312),
    "a100-pcie-80gb": _peaks(19.5, 156, 312, 312),
    "h100-sxm5-80gb": _peaks(67, 495, 990, 990, 1979),
    "h200-sxm-141gb": _peaks(67, 495, 990, 990, 1979),
    "b200-sxm-180gb": _peaks(80, 1125, 2250, 2250, 4500),
    "rtx-4090": _peaks(82.6, 82.6, 165.2, 165.2, 330.3),
    "mi300x": _peaks(163.4, 653.7, 1307.4, 1307.4, 2614.9),
}

# What `nvidia-smi topo -m` shows between the GPUs of the usual node, as files in nodes/ name it.
# No file has the cube mesh of V100 SXM2.
NODE_LINKS = {
    "a100-sxm4-40gb": "nv12",
    "a100-sxm4-80gb": "nv12",
    "a100-pcie-80gb": "pcie",
    "h100-sxm5-80gb": "nv18",
    "h200-sxm-141gb": "nv18",
    "b200-sxm-180gb": "nv18",
    "rtx-4090": "pcie",
}

FABRICS = {
    "v100-sxm2-32gb": "nvlink-2-cube-mesh",
    "a100-sxm4-40gb": "nvlink-3",
    "a100-sxm4-80gb": "nvlink-3",
    "a100-pcie-80gb": "pcie-4-x16",
    "h100-sxm5-80gb": "nvlink-4",
    "h200-sxm-141gb": "nvlink-4",
    "b200-sxm-180gb": "nvlink-5",
}

# Superchips of NVL72 racks; only one feature of the generator draws them.
RACK_PEAK_TFLOPS = {"gb200": _peaks(80, 1250, 2500, 2500, 5000) | {"mxfp8": 5000, "nvfp4": 10000}}

# A user's own data sheet, and an accelerator for fixed point; one feature draws each.
OTHER_PEAK_TFLOPS = {DEVICE_FILE: _peaks(15, 120, 240, 240), "diannao": {"fixed16": 0.452}}
OTHER_PEAK_TFLOPS[MACHINE_FILE] = _peaks(0.06246)  # a CPU thread that `calibrate` has measured

# Cores x base clock x fp32 FLOP per cycle (SSE: 8, AVX: 16).
CPU_PEAK_TFLOPS = {"xeon-x5670": _peaks(6 * 2.934 * 8e-3), "xeon-e5-2450l": _peaks(8 * 1.8 * 16e-3)}

MAX_MEMORY_BANDWIDTH = 8e12  # of the GPUs above, in B/s: the B200's

# Line rate of one NIC in Gbit/s, each way.
LINE_RATE_GBITS = {
    "ethernet-1": 1,
    "ethernet-10": 10,
    "ethernet-25": 25,
    "ethernet-100": 100,
    "ethernet-400": 400,
    "roce-10": 10,
    "roce-25": 25,
    "roce-100": 100,
    "roce-400": 400,
    "efa-100": 100,
    "efa-400": 400,
    "slingshot-200": 200,
    "infiniband-sdr": 8,
    "infiniband-edr": 100,
    "infiniband-hdr": 200,
    "infiniband-ndr": 400,
}

# Pairs whose second member is at least as good in every figure of its data sheet.
RDMA_FOR_TCP = [
    *((f"ethernet-{rate}", f"roce-{rate}") for rate in (10, 25, 100, 400)),
    ("ethernet-100", "infiniband-edr"),
    ("ethernet-400", "infiniband-ndr"),
]
FASTER_LINKS = [
    *pairwise(f"ethernet-{rate}" for rate in (1, 10, 25, 100, 400)),
    *pairwise(f"roce-{rate}" for rate in (10, 25, 100, 400)),
    ("efa-100", "efa-400"),
    ("infiniband-sdr", "infiniband-edr"),
    ("infiniband-hdr", "infiniband-ndr"),
]
# In seconds, for the pair of InfiniBand links above whose latencies differ.
NIC_LATENCIES = {"infiniband-sdr": 4.1e-6, "infiniband-edr": 1.05e-6}
BETTER_GPUS = [
    *pairwise(["v100-sxm2-32gb", "a100-sxm4-40gb", "a100-sxm4-80gb", "h100-sxm5-80gb"]),
    *pairwise(["h100-sxm5-80gb", "h200-sxm-141gb", "b200-sxm-180gb"]),
    ("a100-pcie-80gb", "a100-sxm4-80gb"),
]

DTYPE_BYTES = {"fp32": 4, "tf32": 4, "fp16": 2, "bf16": 2, "fp8": 1, "int8": 1, "int4": 0.5}
DTYPE_BYTES |= {"fp8-block": 1, "mxfp8": 1, "nvfp4": 0.5, "fixed16": 2}

# Parameters and multiply-adds of a 224 x 224 image, rounded down from torchvision's
# model table.
CONVNETS = {"resnet18": (11.6e6, 1.81e9), "vgg11": (132.8e6, 7.6e9)}

# What the files in captures/ were recorded from. The Llama has its config's dimensions.
CAPTURED_LLAMA = {
    "family": "llama",
    "layers": 4,
    "hidden": 768,
    "heads": 12,
    "feed_forward": 1536,
    "vocabulary": 1536,
}
# Convolution weights of `tests.calibration.capture.modules.unet`, and their multiply-adds on an
# image, without the first convolution: it needs no input gradient.
CAPTURED_UNET = 864 + 864 + 256 + 3456, 864 * 32**2 + 1120 * 16**2 + 3456 * 32**2
