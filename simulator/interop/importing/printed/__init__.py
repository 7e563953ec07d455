"""Read the resolved configuration that a job printed in its log, or saved for W&B."""
