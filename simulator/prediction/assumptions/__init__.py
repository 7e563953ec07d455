"""What a prediction assumes where its plan is silent, and how much each assumption matters."""
