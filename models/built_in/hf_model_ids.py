"""Map Hugging Face repository ids to catalogue models.

Only the publishers' own repositories and well-known mirrors are matched. Others may have another
vocabulary or depth under the same name, so their config is fetched. `guess_catalogue_name` is the
fallback if that fails.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from rehearsal.models import catalogue
from rehearsal.models.built_in.open_weight_models import OPEN_WEIGHT_MODELS
from rehearsal.models.built_in.published_transformers import PUBLISHED_TRANSFORMERS
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape

_TRUSTED_OWNERS = frozenset(
    {
        *("deepseek-ai", "google", "google-bert", "meta-llama", "mistralai"),
        *("moonshotai", "openai", "openai-community", "qwen", "tinyllama"),
        *("codellama", "microsoft", "nousresearch", "unsloth"),
        *("allenai", "baidu", "eleutherai", "huggingfacetb", "llava-hf", "minimaxai"),
        *("nvidia", "opengvlab", "openlm-research", "thudm", "tiiuae", "zai-org"),
        *("meta-models", "tencent"),
        # On ModelScope.
        *("ai-modelscope", "llm-research", "minimax", "nv-community", "openai-mirror", "zhipuai"),
    }
)
_OWNER_BY_LEGACY_ID = {
    re.compile(r"bert-(base|large)-[\w-]+"): "google-bert",
    re.compile(r"distil(bert-base-[\w-]+|gpt2|roberta-base)"): "distilbert",
    re.compile(r"(xlm-)?roberta-(base|large)(-mnli)?"): "FacebookAI",
    re.compile(r"t5-(small|base|large|3b|11b)"): "google-t5",
    re.compile(r"albert-(base|x{0,2}large)-v[12]"): "albert",
    re.compile(r"camembert-base"): "almanach",
}
"""The repositories that had no owner until 2024. The Hub still redirects their old ids."""
_FINE_TUNE_SUFFIXES = re.compile(
    r"-(instruct|chat|it|pt|(?<!bert-)base|hf|think(ing)?|(?<!hy4-)preview|pretrained|bf16)(?=-|$)"
)
_NAME_REWRITE_RULES = (
    (r"^deepseek-r1-distill-llama-(8b|70b)$", r"llama3-\1"),
    (r"^(meta-)?llama-?3(\.[13])?-", "llama3-"),
    (r"^(meta-|nvidia-)?([a-z]+|mistral-small)-(?=\d(\.\d)?v?(-|$))", r"\2"),
    (r"^(code)?gemma(1\.1)?-(2b|7b)$", r"gemma-\3"),
    (r"^phi-1_5$", "phi1.5"),
    (r"^(phi3-(mini|medium))-4k$", r"\1"),
    (r"^phi3-mini-128k$", "phi3.5-mini"),
    (r"^(phi4(-mini)?)-reasoning(-plus)?$", r"\1"),
    (r"^mistral-nemo-2407$", "mistral-nemo-12b"),
    (r"^(llama4-(scout|maverick))-17b-(16|128)e$", r"\1"),
    (r"^open_llama_3b(_v2)?$", "open-llama-3b"),
    (r"^(mixtral-.*)-v0\.1$", r"\1"),
    (r"^mistral-small-24b-2501$", "mistral-small-24b"),
    (r"^mistral-small3\.[12]-24b(-250[36])?$", "mistral-small3.1-24b"),
    (r"^(mistral-small4-119b)-2603$", r"\1"),
    (r"^(ministral3-\d+b)(-reasoning)?-2512$", r"\1"),
    (r"^mistral-large-24(07|11)$", "mistral-large-123b"),
    (r"^qwen2\.5-(coder|math)-", "qwen2.5-"),
    (r"^(qwen2\.5-(7b|14b))-1m$", r"\1"),
    (r"^qwen2-(0\.5b|1\.5b|7b|72b)$", r"qwen2.5-\1"),
    (r"^qwq-32b$", "qwen2.5-32b"),
    (r"^qwen3-coder-(30b-a3b)$", r"qwen3-\1"),
    (r"^(qwen3-.*)-2507$", r"\1"),
    (r"^qwen3\.(6(?=-(27b|35b-a3b)$)|8(?=-27b$))", "qwen3.5"),
    (r"^internvl3_5-", "internvl3.5-"),
    (r"^(tinyllama-1\.1b)-(v1\.0|intermediate-step-1431k-3t)$", r"\1"),
    (r"^deepseek-(v3-0324|v3\.1(-terminus)?|r1|r1-0528)$", "deepseek-v3"),
    (r"^kimi-k2-0905$", "kimi-k2"),
    (r"^(deepseek-v3\.2)-(exp|speciale)$", r"\1"),
    (r"^kimi-k2\.(6|7-code)$", "kimi-k2.5"),
    (r"^glm4\.7$", "glm4.5"),
    (r"^glm5\.1$", "glm5"),
    (r"^glm5\.3$", "glm5.2"),  # NVIDIA-NeMo/Megatron-Bridge, pull request 6117
    (r"^muse-spark-open-", "muse-spark-"),
    (r"^minimax-m2\.[157]$", "minimax-m2"),
    (r"^nemotron3\.5-lightning-(30b-a3b)$", r"nemotron3-nano-\1"),
    (r"^olmo3(\.1)?(-1[01]25)?-(7b|32b)(-sft|-dpo)?$", r"olmo3-\3"),
    (r"^(pythia-.*)-deduped$", r"\1"),
    (r"^(bert-\w+)-uncased$", r"\1"),
)
"""Substitutions, applied in order, that turn a repository name into a catalogue name."""
_FUZZY_NAME_REWRITE_RULES = (
    (r"___", "."),  # as ModelScope writes a dot
    (r"tinyllama_v1\.1", "tinyllama-1.1b"),
    (r"(qwen[23][-_]1)_([57]b)", r"\1.\2"),  # a size, which the next rule would take for a version
    (
        r"(llama|llava|qwen|phi|glm|internvl|small)[-_]?v?([1-5])[-_.p]([1-8])(?=v?[-_]|v?$|vl)",
        r"\1\2.\3",
    ),
    (r"(deepseek[-_]v|kimi[-_]k|minimax[-_]m)(\d)[-_p]?(\d)(?=[-_]|$)", r"\1\2.\3"),
    (r"qwen([23])5(?=[-_]|vl)", r"qwen\1.5"),
    (r"(?<=\d)(vl|omni)", r"-\1"),
    (r"(?<=[-_][01])_(?=\db)|(?<=v0)_(?=\d)", "."),
    (r"vision[-_](11b|90b)", r"\1-vision"),
    (r"glm4\.6v[-_]flash", "glm4.1v-9b"),
    (r"glm4\.6", "glm4.5"),
    (r"(magistral|devstral)-small-250[5-7]", "mistral-small-24b"),
    (r"mistral[-_]large[-_]4", "mistral-large4"),
    (r"magistral-small-2509", "mistral-small3.1-24b"),
    (r"(?<!code)(?<!code[-_])(llama|vicuna)[-_]?(7b|13b)", r"llama2-\2"),
    (r"(llama|vicuna)[-_]?3[03]b", "llama-30b"),
    (r"code[-_]llama2?", "codellama"),
    (r"r1-distill-qwen-", "qwen2.5-"),
    (r"r1-distill-llama-", "llama3-"),
    (r"(mistral|zephyr)[-_]7b(?!.*v0\.[123])", "mistral-7b-v0.1"),
    (r"mistral[-_]nemo(?![-_]minitron)", "mistral-nemo-12b"),
)
"""Further substitutions for names that only hint at the architecture, as a fine-tune's does."""
_OTHER_ARCHITECTURES = re.compile(
    r"llava|internvl|ovis|mplug|mamba|vision|multimodal|(?<![a-z])(?:vl|moe|omni|audio|asr|tts)(?![a-z])"
)
"""Words that the matching catalogue name must have too."""
_SIZE_CLASSES = frozenset({"air", "flash", "lite", "mini"})
"""Likewise, in names without a parameter count."""
_CHECKPOINT_FOLDERS = re.compile(r"checkpoint.*|final.*|snapshots|[0-9a-f]*")
_MODEL_SIZE_PATTERN = re.compile(r"(\d+(?:\.\d+)?)([bm])")
_MODEL_SIZE_TOLERANCE = 0.2  # names round the count, or leave out the embeddings


def is_repository_id(name: str) -> bool:
    """Return whether a model name is a repository id: `owner/model`, or an older id without one."""
    return "/" in add_legacy_owner(name)


def add_legacy_owner(name: str) -> str:
    """Return a repository id with the owner that the Hub's oldest ids leave out.

    >>> add_legacy_owner("t5-small"), add_legacy_owner("llama3-8b")
    ('google-t5/t5-small', 'llama3-8b')
    """
    owners = [owner for pattern, owner in _OWNER_BY_LEGACY_ID.items() if pattern.fullmatch(name)]
    return "/".join([*owners, name])


def catalogue_name(repository: str) -> str | None:
    """Return the built-in model name for a Hugging Face repository id, or None if unknown.

    >>> catalogue_name("meta-llama/Llama-3.3-70B-Instruct")
    'llama3-70b'
    """
    owner, _, name = add_legacy_owner(repository).lower().partition("/")
    if owner not in _TRUSTED_OWNERS:
        return None
    if owner == "unsloth":
        name = name.removesuffix("-bnb-4bit")
    return _normalise_name(name)


def catalogue_shapes() -> dict[str, TransformerShape]:
    """Return the catalogue's transformers, to recognize a checkpoint by its dimensions."""
    return {record.name: record.shape for record in PUBLISHED_TRANSFORMERS + OPEN_WEIGHT_MODELS}


def guess_catalogue_name(path: str) -> str | None:
    """Guess the catalogue model that a repository id or a path is named after.

    >>> guess_catalogue_name("/runs/Llama-3-Chinese-8B/checkpoint-500")
    'llama3-8b'
    """
    needs_size = False  # a project's folder may be named after any model
    # The innermost folder is the most specific. The slices bound the search on long paths.
    for folder in reversed(path.lower().split("/")[-8:]):
        name = folder.rpartition("--")[2][:100]  # the Hub's cache: models--owner--name
        for pattern, replacement in _FUZZY_NAME_REWRITE_RULES:
            name = re.sub(pattern, replacement, name)
        words = re.split(r"[-_]", name)
        sizes = [word for word in words if _MODEL_SIZE_PATTERN.fullmatch(word)]
        markers = _OTHER_ARCHITECTURES.findall(name)
        if needs_size and not sizes and not markers:
            continue
        required = markers if sizes else [*markers, *_SIZE_CLASSES.intersection(words)]
        for phrase in _iter_phrases(words, sizes):
            match = _normalise_name("-".join(phrase))
            if match and not all(word in match for word in required):
                continue
            if match and (not sizes or {*sizes} & {*phrase} or _matches_size(match, sizes)):
                return match
        if sizes or markers:  # the outer folders would name a different model
            return None
        needs_size = not _CHECKPOINT_FOLDERS.fullmatch(folder)
    return None


def _iter_phrases(words: list[str], size_words: list[str]) -> Iterator[list[str]]:
    """Yield candidate model names: consecutive words, longest first, then words plus a size."""
    for length in range(len(words), 0, -1):
        for start in range(len(words) - length + 1):
            yield words[start : start + length]
    for size in size_words[:1]:
        for start in range(words.index(size)):
            yield [*words[start : start + 2], size]
            # A version after a bare family name, as in `falcon-3`, must not be skipped.
            if not words[start].isalpha() or words[start + 1].isalpha():
                yield [words[start], size]


def _matches_size(name: str, size_words: list[str]) -> bool:
    """Return whether a model has about as many parameters as a word like `7b`."""
    parameters = catalogue.create_model(name).parameters
    stated_counts = (float(size.replace("b", "e9").replace("m", "e6")) for size in size_words)
    return any(abs(count / parameters - 1) < _MODEL_SIZE_TOLERANCE for count in stated_counts)


def _normalise_name(name: str) -> str | None:
    """Return the catalogue name for a published model name, ignoring the owner."""
    name = _FINE_TUNE_SUFFIXES.sub("", name)
    for pattern, replacement in _NAME_REWRITE_RULES:
        name = re.sub(pattern, replacement, name)
    return name if catalogue.is_builtin_model(name) else None
