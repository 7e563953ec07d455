"""Run real similarity searches with Faiss, on one thread of this machine."""
