"""The import name of `rehearsal.simulator` in the first release."""

from rehearsal.old_names import stand_in

stand_in(__name__)
