"""Schemes of relaxed synchronisation: what workers do, and when they wait."""
