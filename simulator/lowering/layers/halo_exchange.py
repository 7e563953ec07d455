"""What tensor ranks send each other where they divide the places of a grid.

A rank's windows read places that its neighbours hold: forward these arrive, backward
the gradients that belong to them are sent back and added. Every rank sends all of its
own at once, as through one distributed array.

Limits: the sample itself is loaded where it is read, so that the first layer receives
nothing and, as it has no gradient of its input, sends nothing back.

Source: Dean et al., Large Scale Distributed Deep Networks, NIPS 2012, figure 1, and
    Coates et al., Deep learning with COTS HPC systems, ICML 2013, section 4 (both from
    memory): models divided by neurons, with messages where connections cross.
"""

from __future__ import annotations

from rehearsal.models.operators import Elementwise, LocallyConnected, Operator, Split
from rehearsal.models.work import Share
from rehearsal.simulator.primitives.workload import Message, Repeat, Transfer


def border(operator: Operator, share: Share) -> Message | Repeat | None:
    """Exchanges before an operator's forward pass; None without one."""
    return _exchanges(operator, share, is_backward=False)


def gradient_border(operator: Operator, share: Share) -> Message | Repeat | None:
    """Exchanges after the gradient of an operator's input; None without."""
    return _exchanges(operator, share, is_backward=True)


def _exchanges(operator: Operator, share: Share, *, is_backward: bool) -> Message | Repeat | None:
    if operator.split is not Split.PLACES or share.tensor == 1:
        return None
    if not isinstance(operator, LocallyConnected | Elementwise):
        return None
    if isinstance(operator, LocallyConnected) and not operator.needs_input_gradient:
        return None
    sliding = operator.sliding
    if sliding is None:
        return None
    number = share.element * share.samples / sliding.passes
    sends = tuple(
        Transfer(owner, reader, number * elements)
        for owner, reader, elements in sliding.borrowed(int(share.tensor))
    )
    name = f"{operator.name} halo exchange"
    if is_backward:
        name = f"{operator.name} gradient halo exchange"
        sends = tuple(Transfer(to, source, size) for source, to, size in sends)
    total = sum(send.size for send in sends)
    message = Message(name, "neighbour-exchange", "tensor", total, sends=sends)
    return message if sliding.passes == 1 else Repeat((message,), sliding.passes)
