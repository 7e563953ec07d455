"""Launch scripts and configuration files of training libraries, made from plans."""

from rehearsal.simulator.interop.exporting.exporter import export_plan

__all__ = ["export_plan"]
