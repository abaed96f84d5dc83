"""Measures `flotilla ingest`, and compares its CPU time with that of LangChain's loaders and splitter with Chroma.

  python ingest.py FLOTILLA FOLDER [--without-langchain]

FOLDER contains HTML and PDF files, such as Debian's postgresql-doc-15 and 20 manuals. Both sides use passages of up to 1,000
characters and the same artificial vectors. No time contains the model. Flotilla's contains the command, its parser, and the server
until it is idle. LangChain's does not contain its imports.
Requires numpy, psutil, langchain-community, langchain-text-splitters, langchain-chroma, beautifulsoup4, lxml and pypdf.
"""
import argparse
import contextlib
import json
import os
import pathlib
import resource
import subprocess
import sys
import tempfile
import time
import zlib

import numpy
import psutil

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "tests/clients"))
import model_endpoint

DIMS = 384
PASSAGE_CHARS = 1000
# Real embeddings also have far fewer degrees of freedom than dimensions. This determines the cost of an index.
BASIS = numpy.random.default_rng(0).normal(size=(16, DIMS))


def embed(text):
    weights = numpy.random.default_rng(zlib.crc32(text.encode(errors="replace"))).normal(size=len(BASIS))
    return (weights @ BASIS).round(4).tolist()


class Database:
    def __init__(self, stack, options, endpoint):
        data = stack.enter_context(tempfile.TemporaryDirectory())
        environment = os.environ | endpoint.environment("model", dims=DIMS, max_chars=PASSAGE_CHARS)
        lease = subprocess.Popen([options.flotilla, "open", data], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(lease).stdout.readline()
        self.servers = [process for process in psutil.process_iter(["cmdline"]) if data in " ".join(process.info["cmdline"] or [])]
        self.command = [options.flotilla, "ingest", options.folder, "--data", data, "--model=model", "--output=json"]

    def server_cpu_s(self):
        return sum(sum(process.cpu_times()[:2]) for process in self.servers)

    def ingest(self):
        """Returns the CPU seconds of the command and of the server."""
        command_start = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        server_start = self.server_cpu_s()
        # The exit code is 3 if the summary names skipped files.
        print(json.loads(subprocess.run(self.command, stdout=subprocess.PIPE).stdout))
        while True:
            server_end = self.server_cpu_s()
            time.sleep(3)
            if self.server_cpu_s() - server_end < 0.1:
                return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - command_start, server_end - server_start


def measure_flotilla(options):
    model_endpoint.embed = lambda _model, text: embed(text)
    # The test endpoint rejects texts with this word.
    model_endpoint.REJECTED_WORD = "\0"
    with model_endpoint.ModelEndpoint() as endpoint:
        with contextlib.ExitStack() as stack:
            database = Database(stack, options, endpoint)
            command_s, server_s = database.ingest()
            first_s = command_s + server_s
            texts = len(endpoint.texts)
            print(f"first run: {texts} passages, {first_s:.2f} s of CPU (command {command_s:.2f} s, server {server_s:.2f} s)")
            again_s = sum(database.ingest())
            print(f"without changes: {len(endpoint.texts) - texts} passages, {again_s:.2f} s, {again_s / first_s:.1%} of the first run")
        endpoint.texts.clear()
        with contextlib.ExitStack() as stack:
            database = Database(stack, options, endpoint)
            with subprocess.Popen(database.command) as process, endpoint.changed:
                endpoint.changed.wait_for(lambda: len(endpoint.texts) >= texts / 2, timeout=3600)
                process.kill()
            database.ingest()
            print(f"killed at half: {len(endpoint.texts) / texts - 1:.2%} of the passages embedded twice")
    return first_s


class TimedEmbeddings:
    cpu_s = 0

    def embed_documents(self, texts):
        start = time.thread_time()
        vectors = [embed(text) for text in texts]
        self.cpu_s += time.thread_time() - start
        return vectors


def measure_langchain(folder):
    from langchain_chroma import Chroma
    from langchain_community.document_loaders import BSHTMLLoader, PyPDFLoader
    from langchain_text_splitters import RecursiveCharacterTextSplitter

    loaders = {".html": BSHTMLLoader, ".pdf": PyPDFLoader}
    model = TimedEmbeddings()
    start = time.process_time()
    documents = [page for file in sorted(folder.rglob("*")) if file.suffix in loaders for page in loaders[file.suffix](file).load()]
    loaders_s = time.process_time() - start
    passages = RecursiveCharacterTextSplitter(chunk_size=PASSAGE_CHARS, chunk_overlap=0).split_documents(documents)
    with tempfile.TemporaryDirectory() as data:
        Chroma.from_documents(passages, model, persist_directory=data, collection_metadata={"hnsw:space": "cosine"})
        total_s = time.process_time() - start - model.cpu_s
    print(f"LangChain with Chroma: {len(passages)} passages, {total_s:.2f} s of CPU (loaders {loaders_s:.2f} s)")
    return total_s


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("flotilla")
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("--without-langchain", action="store_true")
    options = parser.parse_args()
    own_s = measure_flotilla(options)
    if not options.without_langchain:
        print(f"Flotilla needs {own_s / measure_langchain(options.folder):.1%} of this time")


if __name__ == "__main__":
    main()
