"""Compile the mock GPU for the installed torch on first use, and keep it in the user's cache."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal.calibration.backend.errors import (
    ExecutionError,
    UnrunnableError,
    has_torch,
    require_torch,
)
from rehearsal.simulator.prediction.sweeping.cache import user_cache_dir

_LIBRARY_NAME = "libcuda.so.1"  # torch opens the driver by this name, and then gets the mock
_FALLBACK_ROOT = Path("/tmp")  # noqa: S108 - the owner of our folder in it is checked
_SOURCE_FOLDER = Path(__file__).parent
_TORCH_LIBRARIES = ("c10_cuda", "torch_cpu", "torch_cuda", "torch_python")
_INCLUDE_FOLDERS = ("cu13", "cudnn", "nccl")  # in NVIDIA's wheels
_HEADER_PACKAGES = "nvidia-cuda-crt nvidia-cuda-cccl"
_REPLACED_FUNCTION = re.compile(r"\bU ((?:__cuda|cuda|cublas|cudnn|nccl|cupti)\w+)")
_WORKS_WITHOUT_GPU = re.compile(
    r"(cudnn|cublasLt|nccl)Get(Version|CudartVersion|Property|ErrorString|LastError)$"
    r"|cudnn(Create|Destroy|Set|Get)[A-Za-z]*Descriptor|cudnnGetRNNWeight"
)
"""The functions that stay with the real libraries: versions, messages and descriptors."""


def build_library() -> Path:
    """Return the path of the mock's shared library, which is compiled unless it is cached.

    Raises:
        MissingOptional: torch is not installed.
        UnrunnableError: A compiler, a CUDA 13 build of torch or NVIDIA's headers are missing.
        ExecutionError: The compiler failed.
    """
    require_torch()
    if missing := find_missing_prerequisite():
        raise UnrunnableError(f"the mock GPU needs {missing}")
    packages = _locate_packages()
    sources = sorted(_SOURCE_FOLDER.glob("*.[ch]"))
    digest = hashlib.sha256(metadata.version("torch").encode())
    for path in (*sources, Path(__file__)):
        digest.update(path.read_bytes())
    library = _select_cache() / digest.hexdigest()[:16] / _LIBRARY_NAME
    if library.exists():
        return library
    library.parent.mkdir(parents=True, exist_ok=True)
    # The ranks of a job may all build at once, so none may see an unfinished file.
    with TemporaryDirectory(dir=library.parent) as folder:
        no_ops = Path(folder, "no_ops.c")
        output = Path(folder, _LIBRARY_NAME)
        no_ops.write_text(_format_no_ops(packages), encoding="utf-8")
        includes = [f"-isystem{packages}/nvidia/{name}/include" for name in _INCLUDE_FOLDERS]
        flags = ["-O1", "-Wall", "-shared", "-fPIC", f"-Wl,-soname,{_LIBRARY_NAME}", *includes]
        c_files = [path for path in sources if path.suffix == ".c"]
        _run_tool(["cc", *flags, *c_files, no_ops, "-o", output])
        output.replace(library)
    return library


def _select_cache() -> Path:
    """Return a folder of the user's own that is writable, and that `LD_PRELOAD` can name."""
    folders = user_cache_dir().absolute() / "mock-gpu", _FALLBACK_ROOT / f"rehearsal-{os.getuid()}"
    for folder in folders:
        if re.search(r"[\s:$]", str(folder)):  # the loader splits or expands the path at these
            continue
        with suppress(OSError):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            is_own = folder.lstat().st_uid == os.getuid() and os.access(folder, os.W_OK)
            if is_own and not os.statvfs(folder).f_flag & os.ST_NOEXEC:
                return folder
    raise UnrunnableError(f"cannot build the mock GPU in {folders[0]}: set XDG_CACHE_HOME")


def _locate_packages() -> Path:
    return Path(str(metadata.distribution("torch").locate_file("")))


def find_missing_prerequisite() -> str | None:
    """Return what the mock needs and how to install it, or None if it can be built."""
    if not has_torch():
        return f"torch and NVIDIA's headers on Linux: pip install torch {_HEADER_PACKAGES}"
    headers = _locate_packages() / "nvidia" / "cu13" / "include"
    for is_present, problem in (
        (
            (headers / "cuda_runtime_api.h").exists(),
            f"torch for CUDA 13 on Linux: pip install --force-reinstall torch {_HEADER_PACKAGES}",
        ),
        (
            (headers / "crt").is_dir() and (headers / "nv").is_dir(),
            f"NVIDIA's headers: pip install {_HEADER_PACKAGES}",
        ),
        (shutil.which("cc") and shutil.which("nm"), "cc and nm: install gcc and binutils"),
    ):
        if not is_present:
            return problem
    return None


def _format_no_ops(packages: Path) -> str:
    """Return C that defines every function that torch imports from the replaced libraries.

    Each returns 0, which means success in all of them. They are weak, so the sources override them.
    """
    libraries = [packages / "torch" / "lib" / f"lib{name}.so" for name in _TORCH_LIBRARIES]
    imported = _REPLACED_FUNCTION.findall(_run_tool(["nm", "-D", "-u", *libraries]))
    names = sorted({name for name in imported if not _WORKS_WITHOUT_GPU.match(name)})
    return "".join(f"__attribute__((weak)) int {name}(void) {{ return 0; }}\n" for name in names)


def _run_tool(command: Sequence[str | os.PathLike[str]]) -> str:
    process = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed commands
    if process.returncode:
        raise ExecutionError(
            f"cannot build the mock GPU: {command[0]} failed:\n{process.stderr.strip()}"
        )
    return process.stdout
