"""Plans from the launch scripts, configs and logs of training libraries."""

from rehearsal.simulator.interop.importing.importer import Imported, import_plan

__all__ = ["Imported", "import_plan"]
