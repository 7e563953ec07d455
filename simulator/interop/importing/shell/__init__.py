"""Shell scripts read for the words of their commands; nothing is executed."""
