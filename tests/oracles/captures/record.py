"""Regenerate the stored captures that the random plans and the golden reports use.

Run `python -m tests.oracles.captures.record`. Storing them lets the checker run without torch.
"""

import argparse
import json
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal import capture
from tests.calibration.capture import modules

LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 4,
    "hidden_size": 768,
    "num_attention_heads": 12,
    "num_key_value_heads": 12,
    "intermediate_size": 1536,
    "vocab_size": 1536,
}

if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    captures_dir = Path(__file__).parent
    for name in ("unet", "lstm", "encoder_decoder", "recommender", "preference"):
        capture(getattr(modules, name)).save(captures_dir / f"{name}.json")
    with TemporaryDirectory() as folder:
        config = Path(folder, "llama.json")
        config.write_text(json.dumps(LLAMA))
        capture(config, sequence_length=768).save(captures_dir / "llama.json")
