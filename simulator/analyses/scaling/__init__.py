"""How a plan scales: predictions over ranges of its keys, and where it stops paying."""

from rehearsal.simulator.analyses.scaling.curve import Scaling
from rehearsal.simulator.analyses.scaling.study import Study, study
from rehearsal.simulator.analyses.scaling.sweep import scale
from rehearsal.simulator.prediction.sweeping.points import Measures, Point

__all__ = ["Measures", "Point", "Scaling", "Study", "scale", "study"]
