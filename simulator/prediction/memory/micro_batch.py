"""The former name of `prediction/defaults.py`."""

from rehearsal.simulator.prediction.defaults import with_micro_batches

__all__ = ["with_micro_batches"]
