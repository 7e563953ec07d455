"""One module for each tool that runs on a training library, which lists its records in `TOOLS`.

As with libraries, another version of a tool is a further record, whose name has a suffix.
"""
