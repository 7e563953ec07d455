"""Datasets on disk: a token file, or a directory of images or arrays per class.

The sample order is fixed before any rank starts and does not depend on the parallel layout. Each
rank then reads only its own samples.
"""
