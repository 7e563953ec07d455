"""Fetches a repository's `config.json`, and nothing else, from the Hugging Face Hub.

`huggingface_hub` provides the cache, the token and offline mode. A cached file is used
without asking the Hub, so that a plan gives the same prediction offline and every time.
"""

from __future__ import annotations

from functools import lru_cache

CONFIG = "config.json"
_OTHERWISE = "or set model.file to a config.json"


@lru_cache(maxsize=64)
def config_path(repository: str) -> str:
    """Local path of a repository's `config.json`.

    Raises:
        ValueError: it cannot be had; the message begins with `name`.
    """
    import huggingface_hub as hub  # noqa: PLC0415 - slow to import, and rarely needed

    try:
        cached = hub.try_to_load_from_cache(repository, CONFIG)
        if isinstance(cached, str):
            return cached
        return hub.hf_hub_download(repository, CONFIG)
    except Exception as error:  # noqa: BLE001 - the HTTP client's have no common base
        raise ValueError(f"name: {repository[:100]!r} {_problem(error)}") from None


def _problem(error: Exception) -> str:
    """What went wrong, and what to do about it."""
    from huggingface_hub import constants, errors  # noqa: PLC0415 - as above

    if isinstance(error, errors.HFValidationError):
        return "is not a repository id (owner/model); for a local folder use model.file"
    if isinstance(error, errors.GatedRepoError):
        return (
            "is gated; request access on its Hugging Face page and run `hf auth login`"
            f" or set HF_TOKEN, {_OTHERWISE}"
        )
    if isinstance(error, errors.RepositoryNotFoundError):
        return (
            "was not found on the Hugging Face Hub; check the spelling, run `hf auth"
            f" login` if it is private, {_OTHERWISE}"
        )
    if constants.HF_HUB_OFFLINE:
        return (
            f"is not in the Hugging Face cache, and HF_HUB_OFFLINE is set; unset it, {_OTHERWISE}"
        )
    cause = error.__cause__ or error
    status = getattr(getattr(cause, "response", None), "status_code", None)
    if status == 404:
        return (
            f"has no {CONFIG} on the Hugging Face Hub; for a LoRA adapter or GGUF files"
            f" name the base model, {_OTHERWISE}"
        )
    reason = f"HTTP {status}" if status else type(cause).__name__
    return (
        f"could not be fetched from the Hugging Face Hub ({reason}); check the"
        f" connection and your token, {_OTHERWISE}"
    )
