"""Import fine-tuning jobs of Hugging Face Trainer, the tools built on it, and torchtune."""
