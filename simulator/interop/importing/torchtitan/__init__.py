"""Import the TOML configs, Python recipes and logs of torchtitan."""
