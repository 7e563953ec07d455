"""Import the arguments of Megatron-LM and its forks as plan keys.

Start with `importer`, which reads the parsed options (`command_options`) with `model`,
`parallelism` and `kernel_options`. `fields` turns the fields of Megatron-Core's configs into the
same options. `swift` and `llama_factory` import the fine-tuning tools that run on Megatron-Core.
"""
