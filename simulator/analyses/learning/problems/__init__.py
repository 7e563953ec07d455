"""Small problems with real gradients."""
