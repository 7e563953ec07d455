"""Plans from what people have: Megatron-LM's scripts, DeepSpeed's JSON, torchtitan."""

from rehearsal.simulator.interop.importing.importing import Imported, import_plan

__all__ = ["Imported", "import_plan"]
