"""Models from Hugging Face repository IDs and checkpoint folders, including quantized ones."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from huggingface_hub import constants

from rehearsal import Plan, simulate
from rehearsal.models.built_in.hf_model_ids import catalogue_name, guess_catalogue_name
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.plan_notes import model_notes
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.findings import describe

LLAMA_8B = {
    "model_type": "llama",
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "vocab_size": 128256,
}
NF4 = {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
HUB_ERRORS = {"gated": (403, "GatedRepo"), "missing": (404, "RepoNotFound")}
HUB_ERRORS["adapter"] = (404, "EntryNotFound")


def make_plan(**model):
    return Plan.from_mapping(
        {
            "model": {"sequence_length": 1024, **model},
            "batch": {"global": 4, "micro": 1},
            "parallelism": {"recompute": "full"},
            "training": {"precision": "fp16"},
            "cluster": {"device": "t4"},
        }
    )


def write_checkpoint_config(folder, **keys):
    (folder / "config.json").write_text(json.dumps(LLAMA_8B | keys))
    return str(folder)


class MockHubHandler(BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.server.paths.append(self.path)
        status, code = HUB_ERRORS.get(self.path.split("/")[2], (200, ""))
        self.send_response(status)
        if code:
            self.send_header("X-Error-Code", code)
        self.send_header("X-Repo-Commit", "a" * 40)
        self.send_header("ETag", '"abc"')
        self.send_header("Content-Length", str(len(json.dumps(LLAMA_8B))))
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(json.dumps(LLAMA_8B).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def hub_requests(tmp_path, monkeypatch):
    """Serve a mock Hub on the loopback interface, and yield the requested paths."""
    with HTTPServer(("127.0.0.1", 0), MockHubHandler) as server:
        server.paths = []
        url = f"http://127.0.0.1:{server.server_port}"
        template = url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.paths
        server.shutdown()


@pytest.mark.parametrize(
    ("repository", "name"),
    [
        ("meta-llama/Meta-Llama-3-8B-Instruct", "llama3-8b"),
        ("meta-llama/Llama-3.2-3B-Instruct", "llama3.2-3b"),
        ("meta-llama/Llama-2-13b-chat-hf", "llama2-13b"),
        ("meta-llama/Llama-4-Scout-17B-16E-Instruct", "llama4-scout"),
        ("NousResearch/Meta-Llama-3.1-70B", "llama3-70b"),
        ("Qwen/Qwen2.5-Coder-7B-Instruct", "qwen2.5-7b"),
        ("Qwen/Qwen3-30B-A3B-Instruct-2507", "qwen3-30b-a3b"),
        ("mistralai/Mistral-7B-Instruct-v0.3", "mistral-7b-v0.3"),
        ("mistralai/Mixtral-8x7B-Instruct-v0.1", "mixtral-8x7b"),
        ("google/gemma-3-27b-it", "gemma3-27b"),
        ("openai/gpt-oss-20b", "gpt-oss-20b"),
        ("moonshotai/Kimi-K2-Instruct", "kimi-k2"),
        ("deepseek-ai/DeepSeek-R1", "deepseek-v3"),
        ("deepseek-ai/DeepSeek-R1-Distill-Llama-8B", "llama3-8b"),
        ("microsoft/phi-1_5", "phi1.5"),
        ("microsoft/phi-2", "phi2"),
        ("microsoft/Phi-3-mini-4k-instruct", "phi3-mini"),
        ("microsoft/Phi-3-mini-128k-instruct", "phi3.5-mini"),
        ("microsoft/Phi-4-mini-instruct", "phi4-mini"),
        ("unsloth/phi-4-bnb-4bit", "phi4"),
        ("Qwen/Qwen1.5-14B-Chat", "qwen1.5-14b"),
        ("google/gemma-2b-it", "gemma-2b"),
        ("google/gemma-2-2b-it", "gemma2-2b"),
        ("mistralai/Mistral-Nemo-Instruct-2407", "mistral-nemo-12b"),
        ("codellama/CodeLlama-7b-Instruct-hf", "codellama-7b"),
        ("microsoft/Phi-3.5-MoE-instruct", None),
        ("microsoft/Phi-3-small-8k-instruct", None),
        ("Qwen/Qwen2.5-7B-Instruct-AWQ", None),
        ("Qwen/Qwen2.5-VL-7B-Instruct", "qwen2.5-vl-7b"),
        ("somebody/Llama-3.1-8B", None),
    ],
)
def test_hugging_face_repository_ids_map_to_built_in_model_names(repository, name):
    assert catalogue_name(repository) == name


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("somebody/Llama-2-13B-Chat-GPTQ", "llama2-13b"),
        ("somebody/CodeLlama-13B-Instruct-AWQ", "codellama-13b"),
        ("somebody/Llama-3.1-Tuned-3-8B", "llama3-8b"),
        ("somebody/Tuned-2.5-Mistral-7B", "mistral-7b-v0.1"),
        ("somebody/Mistral-7B-Instruct-v0.3-AWQ", "mistral-7b-v0.3"),
        ("somebody/gemma-2-9b-it-tuned", "gemma2-9b"),
        ("somebody/vicuna-33b-v1.3", "llama-30b"),
        ("somebody/phi-4-14b-tuned", "phi4"),
        ("deepseek-ai/DeepSeek-R1-Distill-Qwen-7B", "qwen2.5-7b"),
        ("deepseek-ai/DeepSeek-R1-0528-Qwen3-8B", "qwen3-8b"),
        ("Qwen/Qwen2.5-VL-7B-Instruct", "qwen2.5-vl-7b"),
        ("/models/qwen2_5_7b/checkpoint-500", "qwen2.5-7b"),
        ("lora_llama3_2_vision_11b", "llama3.2-11b-vision"),
        ("/models/llama3_2_3b", "llama3.2-3b"),
        ("/cache/models--Qwen--Qwen3-4B/snapshots/0a1b", "qwen3-4b"),
        ("somebody/DeepSeek-R1-Tuned-9B", None),
        ("/models/phi-4/checkpoint-20", "phi4"),
        ("/code/DeepSeek-V3/output/ours", None),
        ("/runs/llama3-8b/student-500m", None),
        ("somebody/Llama-3.1-Pruned-4B", None),
        ("Qwen/Qwen1.5-MoE-A2.7B", "qwen1.5-moe-a2.7b"),
        ("meta-llama/Llama-3.2-11B-Vision", "llama3.2-11b-vision"),
    ],
)
def test_built_in_model_name_is_guessed_from_a_checkpoint_path(path, name):
    assert guess_catalogue_name(path) == name


def test_unknown_repository_raises_an_error_that_suggests_a_similar_built_in_model(
    hub_requests, monkeypatch
):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(PlanError, match='resembles "llama2-7b"'):
        make_plan(name="somebody/Llama-2-7B-GPTQ")


def test_repository_of_a_built_in_model_is_predicted_without_hub_requests(hub_requests):
    by_id = simulate(make_plan(name="meta-llama/Meta-Llama-3-8B-Instruct", lora_rank=8))
    by_name = simulate(make_plan(name="llama3-8b", lora_rank=8))
    assert by_id.step_time_s == by_name.step_time_s
    assert not hub_requests


def test_only_config_json_is_fetched_from_the_hub_and_is_reused_offline(hub_requests, monkeypatch):
    assert make_plan(name="somebody/tuned").build_model().parameters == 8_030_261_248
    assert set(hub_requests) == {"/somebody/tuned/resolve/main/config.json"}
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert make_plan(name="somebody/tuned").build_model().name == "tuned"
    with pytest.raises(PlanError, match="HF_HUB_OFFLINE is set"):
        make_plan(name="somebody/other")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("somebody/gated", "is gated; request access"),
        ("somebody/missing", "was not found on the Hugging Face Hub"),
        ("somebody/adapter", "has no config.json"),
        ("./runs/checkpoint-10", "for a local folder use model.file"),
    ],
)
def test_unreadable_repository_gives_a_specific_error(hub_requests, name, message):
    with pytest.raises(PlanError, match=f"model.name: .*{message}"):
        make_plan(name=name)


def test_checkpoint_folder_resolves_to_its_config(tmp_path):
    with pytest.raises(PlanError, match=r"/config\.json cannot be read"):
        make_plan(file=str(tmp_path))
    original_hash = make_plan(file=write_checkpoint_config(tmp_path)).content_hash
    assert (
        make_plan(file=write_checkpoint_config(tmp_path, vocab_size=32000)).content_hash
        != original_hash
    )


def test_tied_embeddings_remove_one_embedding_matrix_from_the_parameter_count():
    tied = make_plan(name="llama3-8b", tie_word_embeddings=True).build_model()
    assert tied.parameters == 8_030_261_248 - 128256 * 4096


def test_qlora_fits_an_8b_model_on_a_t4_but_is_slower_than_lora(tmp_path):
    folder = write_checkpoint_config(tmp_path, quantization_config=NF4)
    qlora = simulate(make_plan(file=folder, lora_rank=16).replace(frozen_precision="training"))
    lora = simulate(make_plan(file=folder, lora_rank=16, quantization="none"))
    assert (qlora.fits, lora.fits) == ("yes", "no")
    linear_weights = 32 * 4096 * (2 * 4096 + 2 * 1024 + 3 * 14336)
    bytes_saved = lora.memory.weights - qlora.memory.weights
    assert bytes_saved == pytest.approx(linear_weights * (2 - 0.5 - 4 / 64))
    # Forward, recomputation and backward write each weight in each micro-batch.
    min_overhead = 4 * 3 * 2 * linear_weights / qlora.cluster.device.memory_bandwidth
    assert min_overhead < qlora.step_time_s - lora.step_time_s < 3 * min_overhead


@pytest.mark.parametrize(
    ("config", "keys", "note"),
    [
        (NF4, {"lora_rank": 8}, "is applied: the frozen weights are stored in nf4"),
        ({"quant_method": "awq", "bits": 4}, {"lora_rank": 8}, "stored in int4"),
        (NF4, {}, "is not applied: without lora_rank"),
        ({"quant_method": "fp8"}, {"lora_rank": 8}, "dequantized for training"),
    ],
)
def test_quantization_config_always_produces_a_note(tmp_path, config, keys, note):
    folder = write_checkpoint_config(tmp_path, quantization_config=config)
    (actual_note,) = describe(model_notes(freeze_plan(make_plan(file=folder, **keys))))
    assert note in actual_note


def test_inapplicable_quantization_is_rejected(tmp_path):
    folder = write_checkpoint_config(tmp_path, quantization_config={"quant_method": "aqlm"})
    with pytest.raises(PlanError, match=r"aqlm format .* is not modelled"):
        make_plan(file=folder, lora_rank=8)
    with pytest.raises(PlanError, match="quantized weights cannot be trained"):
        make_plan(name="llama3-8b", quantization="nf4")
    with pytest.raises(PlanError, match="applies only to routed experts"):
        make_plan(name="llama3-8b", quantization="mxfp4", lora_rank=8)
