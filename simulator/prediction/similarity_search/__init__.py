"""Plans of a search for the nearest of very many vectors."""
