"""Import the arguments of Megatron-LM and its forks as plan keys.

Start with `importer.py`, which reads the parsed options (`command_options.py`) with `model.py`,
`parallelism.py` and `kernel_options.py`. `fields.py` turns the fields of Megatron-Core's configs
into the same options. `swift.py` and `llama_factory.py` import the fine-tuning tools that run on
Megatron-Core.
"""
