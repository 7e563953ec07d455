"""Start every Python process of CI's tests with the garbage collection of the CLI.

Python imports this file by itself when its folder is on `PYTHONPATH`. With the default settings,
collections take a third of a process that imports torch and transformers and exits.
`make test-all` leaves this file out, so that it runs the same processes as users start them.
"""

import atexit
import gc

gc.set_threshold(200_000, 50, 50)
atexit.register(gc.freeze)  # skips the last collection
