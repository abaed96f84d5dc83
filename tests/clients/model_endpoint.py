"""A server with OpenAI's API for embeddings and the common API for reranking. Its results are deterministic, and it can fail."""

import json
import math
import re
import threading
import time
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REJECTED_WORD = "unreadable"


def words(text):
    return re.findall(r"\w+", text.lower())


def embed(model, text):
    """Returns a hashed bag of words with length 1. The number at the end of the model's name is that of the dimensions."""
    vector = [0.01] * int(re.search(r"\d*$", model).group() or 16)
    for word in words(text):
        digest = zlib.crc32(f"{model} {word}".encode())
        vector[digest % len(vector)] += 1 + (digest >> 16) / 65536
    length = math.hypot(*vector)
    return [value / length for value in vector]


def relevance(query, text):
    """Returns the share of the text's words that the query contains."""
    return sum(word in words(query) for word in words(text)) / max(len(words(text)), 1)


class ModelEndpoint:
    """A context manager.

    `texts` contains a pair of model and text for each embedded text. `fault` is None, an HTTP status, "down", "slow" (no
    response until the fault changes), "dims" or "nan". A text with the word `unreadable` fails its request with status 400.
    So does a request with more than `texts_max` texts or `chars_max` characters.

    Like Azure OpenAI (github.com/sigoden/aichat/issues/877), it answers a request beyond its `quota` of characters with status 429
    and `Retry-After`. The quota refills after these `pause_s` seconds.
    """

    def __init__(self, key=None):
        self.key = key
        self.texts = []
        self.requests = 0
        self.texts_max = self.chars_max = self.quota = math.inf
        self.pause_s = 1
        self.pauses = self.used = 0
        self.refill_at = math.inf
        self.changed = threading.Condition()
        self.fault = None
        self.server = Listener(("127.0.0.1", 0), Handler)
        self.server.endpoint = self
        self.url = f"http://127.0.0.1:{self.server.server_port}/v1"

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, args=[0.05], daemon=True).start()
        return self

    def __exit__(self, *_):
        self.fault = None
        self.server.shutdown()
        self.server.server_close()

    @property
    def fault(self):
        return self._fault

    @fault.setter
    def fault(self, fault):
        with self.changed:
            self._fault = fault
            self.changed.notify_all()

    def environment(self, *models, **settings):
        """Returns the variables that allow these models on a server, each with the same further settings."""
        variables = {}
        if self.key:
            variables["MODEL_KEY"] = self.key
            settings["api_key_env"] = "MODEL_KEY"
        endpoints = {model: {"url": self.url, **settings} for model in models}
        return {"FLOTILLA_MODELS_ENDPOINTS": json.dumps(endpoints), **variables}

    def is_within_quota(self, texts):
        with self.changed:
            if time.monotonic() >= self.refill_at:
                self.used, self.refill_at = 0, math.inf
            if self.used + sum(map(len, texts)) <= self.quota:
                self.used += sum(map(len, texts))
                return True
            if self.refill_at == math.inf:
                self.pauses += 1
                self.refill_at = time.monotonic() + self.pause_s
            return False

    def respond(self, path, authorization, request):
        with self.changed:
            self.requests += 1
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.fault != "slow")
            fault = self.fault
        # Real providers also repeat the key in their errors.
        if self.key and authorization != f"Bearer {self.key}":
            return 401, {"error": {"message": f"wrong key: {authorization}"}}
        if isinstance(fault, int):
            return fault, {"error": {"message": f"cannot serve {authorization}"}}
        texts = request.get("input") or request["documents"]
        if any(not text or REJECTED_WORD in text for text in texts):
            return 400, {"error": {"message": "invalid input"}}
        if len(texts) > self.texts_max or sum(map(len, texts)) > self.chars_max:
            return 400, {"error": {"message": "the batch exceeds the limit"}}
        if not self.is_within_quota(texts):
            return 429, {"error": {"code": "429", "message": "the rate limit is exceeded"}}
        if path.endswith("/rerank"):
            scores = [math.nan if fault == "nan" else relevance(request["query"], text) for text in texts]
            results = [{"index": index, "relevance_score": score} for index, score in enumerate(scores)]
            return 200, {"results": sorted(results, key=lambda result: -result["relevance_score"])[: request["top_n"]]}
        self.texts.extend([(request["model"], text) for text in texts])
        vectors = [embed(request["model"], text) for text in texts]
        if fault == "dims":
            vectors[-1].pop()
        if fault == "nan":
            vectors[-1][0] = math.nan
        return 200, {"data": [{"index": index, "embedding": vector} for index, vector in enumerate(vectors)][::-1]}


class Listener(ThreadingHTTPServer):
    request_queue_size = 256


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        try:
            super().handle()
        except ConnectionError:
            pass  # The caller has cancelled its request, or was killed.

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.endpoint.fault == "down":
            self.close_connection = True
            return
        status, response = self.server.endpoint.respond(self.path, self.headers["Authorization"], request)
        body = json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if status == 429 and not self.server.endpoint.fault:
            self.send_header("Retry-After", str(self.server.endpoint.pause_s))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
