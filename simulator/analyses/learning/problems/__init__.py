"""Small training problems with real gradients."""
