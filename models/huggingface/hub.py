"""Fetch a repository's `config.json`, and nothing else, from the Hugging Face Hub.

`huggingface_hub` provides the cache, the token and offline mode. A cached file is used
without asking the Hub, so that a plan gives the same prediction offline and every time.
"""

from __future__ import annotations

from concurrent.futures import Future
from threading import Thread
from time import monotonic

CONFIG_FILE = "config.json"
TIMEOUT = 30.0  # seconds; the client retries for minutes
_FALLBACK_HINT = "or set model.file to a config.json"


class _Downloader:
    """Downloads files from the Hub, and gives up on one that does not answer."""

    def __init__(self) -> None:
        self._retry_time = 0.0

    def download(self, repository: str, file_name: str) -> str:
        """Return the local path of a repository's file.

        Raises:
            TimeoutError: The Hub has not answered within `TIMEOUT`, now or just before.
        """
        import huggingface_hub as hub  # noqa: PLC0415 - slow to import, and rarely needed

        path: Future[str] = Future()

        def run() -> None:
            try:
                path.set_result(hub.hf_hub_download(repository, file_name))
            except Exception as error:  # noqa: BLE001 - the caller's thread raises it
                path.set_exception(error)

        # One command asks several times, and should wait only once.
        if monotonic() >= self._retry_time:
            # A daemon thread, since a blocked socket cannot be interrupted.
            thread = Thread(target=run, daemon=True)
            thread.start()
            thread.join(TIMEOUT)
            if path.done():
                return path.result()
            self._retry_time = monotonic() + TIMEOUT
        raise TimeoutError(f"no answer within {TIMEOUT:g} s")


download_file = _Downloader().download


def fetch_config(repository: str) -> str:
    """Return the local path of a repository's `config.json`.

    Raises:
        ValueError: The file is unavailable. The message starts with the plan key.
    """
    import huggingface_hub as hub  # noqa: PLC0415 - slow to import, and rarely needed

    try:
        cached = hub.try_to_load_from_cache(repository, CONFIG_FILE)
        if isinstance(cached, str):
            return cached
        return download_file(repository, CONFIG_FILE)
    except Exception as error:  # noqa: BLE001 - the HTTP client's have no common base
        raise ValueError(f"name: {repository[:100]!r} {_describe_error(error)}") from None


def _describe_error(error: Exception) -> str:
    """Return an error message for a failed Hugging Face Hub download, with advice."""
    from huggingface_hub import constants, errors  # noqa: PLC0415 - as above

    if isinstance(error, errors.HFValidationError):
        return "is not a repository id (owner/model); for a local folder use model.file"
    if isinstance(error, errors.GatedRepoError):
        return (
            "is gated; request access on its Hugging Face page and run `hf auth login`"
            f" or set HF_TOKEN, {_FALLBACK_HINT}"
        )
    if isinstance(error, errors.RepositoryNotFoundError):
        return (
            "was not found on the Hugging Face Hub; check the spelling, run `hf auth"
            f" login` if it is private, {_FALLBACK_HINT}"
        )
    if constants.HF_HUB_OFFLINE:
        return (
            "is not in the Hugging Face cache, and HF_HUB_OFFLINE is set; unset it,"
            f" {_FALLBACK_HINT}"
        )
    cause = error.__cause__ or error
    status = getattr(getattr(cause, "response", None), "status_code", None)
    if status == 404:
        return (
            f"has no {CONFIG_FILE} on the Hugging Face Hub; for a LoRA adapter or GGUF files"
            f" name the base model, {_FALLBACK_HINT}"
        )
    reason = f"HTTP {status}" if status else type(cause).__name__
    if isinstance(error, TimeoutError):
        reason = str(error)
    return (
        f"could not be fetched from the Hugging Face Hub ({reason}); check the"
        f" connection and your token, {_FALLBACK_HINT}"
    )
