"""Reading and writing TOML plans, and their error messages."""
