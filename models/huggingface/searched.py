"""Llamas whose every block was chosen by a search (NVIDIA's Nemotron-NAS, Deci)."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.draft import Draft, drafted, num_heads
from rehearsal.models.huggingface.layer_kinds import Changes, with_kinds
from rehearsal.models.huggingface.values import ConfigError, ConfigValues
from rehearsal.models.transformer_traits import TRAITS

_STEP = 256
"""Inner widths are rounded up to a multiple of this."""


def nemotron_nas(values: ConfigValues) -> Draft:
    """A Nemotron-NAS; blocks of which nothing is left are no layers.

    Source: the keys, of DeciLM's blocks as public inference engines read them.
    """
    blocks = [ConfigValues(block) for block in values.tables("block_configs")]
    changes = [change for block in blocks if (change := _changes(values, block))]
    if not changes:
        raise ConfigError("block_configs: is missing")
    draft = drafted(
        values.changed({"num_hidden_layers": len(changes)}),
        family="llama",
        traits=replace(TRAITS["llama"], label="nemotron-nas"),
        kv_heads=num_heads(values),
        feed_forward=_STEP,
    )
    return draft._replace(shape=with_kinds(draft.shape, changes))


def _changes(values: ConfigValues, block: ConfigValues) -> Changes:
    """What a block is made of; nothing where it passes its input on."""
    attention, feed_forward = block.part("attention"), block.part("ffn")
    parts = {"mixer": attention, "feed forward": feed_forward}
    left = [name for name, part in parts.items() if not part.flag("no_op", default=False)]
    if not left:
        return {}
    matrices = tuple(
        name for name in left if parts[name].flag("replace_with_linear", default=False)
    )
    changes: dict[str, object] = {"matrices": matrices}
    if len(left) == 1:
        changes["half"] = left[0]
    if "mixer" in left and "mixer" not in matrices:
        heads = num_heads(values)
        changes["kv_heads"] = heads // attention.integer("n_heads_in_group", most=heads)
    if "feed forward" in left and "feed forward" not in matrices:
        changes["feed_forward"] = _inner(values, feed_forward)
    return changes


def _inner(values: ConfigValues, feed_forward: ConfigValues) -> int:
    """Inner width: given, or two thirds of a multiple of the hidden one, rounded up."""
    if feed_forward.content.get("intermediate_size") is not None:
        return feed_forward.integer("intermediate_size")
    width = int(2 * feed_forward.number("ffn_mult") * values.integer("hidden_size") / 3)
    return -(-width // _STEP) * _STEP
