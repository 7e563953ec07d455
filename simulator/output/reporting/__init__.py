"""Text reports of results."""
