"""Tests the recommended multilingual model, and fails if a question misses its file or a vector differs from sentence-transformers.

  python multilingual.py FLOTILLA

Each file has another language, and each question has another one than its file. The script exports the reference's own weights to
ONNX. Requires sentence-transformers and onnx; `tests/packages/run reranking` installs them and runs it.
"""
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from sentence_transformers import SentenceTransformer

from model_server import serve

MODEL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
FILES = {
    "en": ("Employees have thirty days of paid leave each year.", "Сколько дней отпуска у сотрудников?"),
    "de": ("Die Kantine serviert mittags warmes Essen.", "Where can I eat lunch?"),
    "fr": ("Changez votre mot de passe tous les trois mois.", "多久需要更改密码？"),
    "ru": ("В случае пожара покиньте здание по лестнице.", "Was tun, wenn es brennt?"),
    "el": ("Η εταιρεία πληρώνει τα εισιτήρια του τρένου.", "Qui paie les billets de train ?"),
    "ar": ("تدفع الرواتب في نهاية كل شهر.", "When do I get my salary?"),
    "fa": ("پارکینگ خودروها پشت ساختمان است.", "¿Dónde puedo aparcar el coche?"),
    "he": ("עובד חולה צריך להביא אישור מרופא.", "Do I need a doctor's note when I am ill?"),
    "zh": ("打印机没有纸时请联系前台。", "プリンターの紙がありません"),
    "ja": ("事務所に犬を連れてきてはいけません。", "هل يمكنني إحضار كلبي؟"),
}


class Encoder(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, input_ids, attention_mask):
        return self.model(input_ids, attention_mask).last_hidden_state


def export(reference, folder):
    reference.save(folder)
    example = reference.tokenizer(["a short text", "text"], padding=True, return_tensors="pt")
    names = ["input_ids", "attention_mask"]
    torch.onnx.export(
        Encoder(reference[0].auto_model).eval(), tuple(example[name] for name in names), f"{folder}/model.onnx",
        input_names=names, output_names=["last_hidden_state"], opset_version=17, dynamo=False,
        dynamic_axes={name: {0: "batch", 1: "tokens"} for name in [*names, "last_hidden_state"]},
    )


def main(binary):
    torch.set_num_threads(1)
    reference = SentenceTransformer(MODEL, device="cpu", model_kwargs={"attn_implementation": "eager"})
    with tempfile.TemporaryDirectory() as model, tempfile.TemporaryDirectory() as folder:
        export(reference, model)
        for language, (text, _) in FILES.items():
            Path(folder, f"{language}.txt").write_text(text)
        with serve(binary, {"m": {"folder": model, "max_tokens": 256}}) as server:
            subprocess.run([binary, "ingest", folder, f"--to=http://127.0.0.1:{server.port}"], check=True)
            for language, (text, question) in FILES.items():
                hits = server.call("search/search", collection="documents", near_text=question, with_vectors=True)["hits"]
                record = hits[0]["record"]
                cosine = float(reference.similarity(reference.encode(text), torch.tensor(record["vectors"]["default"])))
                print(f"{question} finds {Path(record['key']).name}; cosine to the reference {cosine:.6f}")
                assert Path(record["key"]).stem == language and cosine > 0.9999


if __name__ == "__main__":
    main(sys.argv[1])
