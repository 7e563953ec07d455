"""Algorithm selection and time estimates for convolutions.

Start with `algorithm_selection.py`. It compares the estimates of `gemm_algorithms.py` and
`winograd_fft.py`, at the device's rates from `rates.py`.
"""
