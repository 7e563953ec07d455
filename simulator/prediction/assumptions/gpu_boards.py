"""The PCIe card that a name such as `a100` may mean. The catalogue takes it for the SXM board."""

from __future__ import annotations

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue

_SXM_WORDS = ("sxm", "hgx", "dgx", "nvlink")
_CARD_WORDS = ("pcie", "nvl")  # the H200's only card is called NVL


def list_written_devices(cluster: ClusterSection) -> dict[str, str]:
    """Return the names of the job's GPUs as the plan spells them, by dotted key."""
    if not cluster.groups:
        return {"cluster.device": cluster.device}
    groups = enumerate(cluster.groups)
    return {f"cluster.groups[{i}].device": group.device for i, group in groups if group.nodes}


def find_pcie_card(written: str) -> str | None:
    """Return the card with the nearest memory size, if a name leaves the board open.

    >>> [find_pcie_card(name) for name in ("a100", "h200", "h100-sxm5-80gb", "b200")]
    ['a100-pcie-80gb', 'h200-nvl-141gb', None, None]
    """
    name = catalogue.resolve_device_name(written)
    if is_toml_path(name) or "-sxm" not in name or any(w in written.lower() for w in _SXM_WORDS):
        return None
    memory = load_device(name).memory
    for word in _CARD_WORDS:
        prefix = f"{name.partition('-')[0]}-{word}-"
        if cards := [each for each in catalogue.device_names() if each.startswith(prefix)]:
            return min(cards, key=lambda card: abs(load_device(card).memory - memory))
    return None


def list_pcie_cards(cluster: ClusterSection) -> dict[str, str]:
    """Return the overrides for the cards that the plan may mean; none if it settles the board."""
    has_stated_fabric = cluster.topology_file or "fabric" in cluster.model_fields_set
    fabric = cluster.fabric if has_stated_fabric else None
    has_nvlink = cluster.nvlink_domain or (fabric and catalogue.get_link(fabric).kind == "nvlink")
    is_measured = cluster.profile and is_toml_path(cluster.profile)
    # Traffic changes rails over NVLink, so such fabrics are built with SXM boards.
    has_rails = cluster.network and cluster.network.topology == "rail-optimized"
    if has_nvlink or has_rails or is_measured:
        return {}
    cards = {key: find_pcie_card(name) for key, name in list_written_devices(cluster).items()}
    return {key: card for key, card in cards.items() if card}
