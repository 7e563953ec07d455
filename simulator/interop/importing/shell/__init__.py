"""Extract the commands of a shell script without executing anything.

Start with `interpreter`, which follows the script's control flow over the tokens from `tokenizer`.
`expansion`, `arithmetic`, `conditions` and `builtins` evaluate what can be known from the text,
with the variables in `scope`. A value that exists only at run time is marked as unknown.
"""
