"""Extract the commands of a shell script without executing anything.

Start with `interpreter.py`, which follows the script's control flow over the tokens from
`tokenizer.py`. `expansion.py`, `arithmetic.py`, `conditions.py` and `builtins.py` evaluate what can
be known from the text, with the variables in `scope.py`. A value that exists only at run time is
marked as unknown.
"""
