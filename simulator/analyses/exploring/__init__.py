"""An interactive notebook panel that predicts a plan again on each change."""

from rehearsal.simulator.analyses.exploring.explorer import Explorer, explore

__all__ = ["Explorer", "explore"]
