"""Import fine-tuning jobs of Hugging Face Trainer, the tools built on it, and torchtune.

Start with `importer`. `tool_detection` identifies the tool, and `job_settings` merges its settings
under common names, which `axolotl`, `llama_factory`, `swift` and `torchtune` translate to. `model`,
`adapters`, `kernels`, `sharding` and `vision` each read one part of the plan.
"""
