"""One reader for each format of training log, shared by import, compare and calibrate."""
