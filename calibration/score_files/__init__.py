"""Parse score files: published measurements together with their plans."""
