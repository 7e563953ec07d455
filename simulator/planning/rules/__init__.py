"""How the keys of a plan have to fit together."""
