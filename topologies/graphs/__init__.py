"""Network graphs: hosts, switches and links; families by name, figures, routes."""

from rehearsal.topologies.graphs.families import FAMILIES, build, describe
from rehearsal.topologies.graphs.figures import Figures, figures
from rehearsal.topologies.graphs.network import Cable, CutError, GraphError, Network, wired
from rehearsal.topologies.graphs.routes import Routes, routes

__all__ = [
    "FAMILIES",
    "Cable",
    "CutError",
    "Figures",
    "GraphError",
    "Network",
    "Routes",
    "build",
    "describe",
    "figures",
    "routes",
    "wired",
]
