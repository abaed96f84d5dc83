"""Compares Flotilla's vector search with other engines in one run, and draws charts.

  python compare.py --bin FLOTILLA-BENCH --bench FOLDER --out benches/results/NAME [--peers hnswlib,symphonyqg] [--data P]
  python compare.py --draw benches/results/NAME.json

FOLDER contains the adapter `run_vec.py`, which runs one engine in one process on one pinned core. $BENCH_WORK/data contains the
prepared data, and $BENCH_WORK/results the results of the adapter. The reference, faiss HNSWFlat with ef 64, is measured before and
after Flotilla. The ratios are queries per CPU second divided by those of the reference at the same recall. The script writes
NAME.json with all raw figures, NAME-recall.svg, NAME-filtered.svg and NAME-memory.svg. It requires numpy and matplotlib.

The peer `symphonyqg` is SymphonyQG of rabitqlib 0.9 with degree 32. It needs no adapter. It gets all queries in one call. It and
Flotilla run in turns, three times each, and the fastest run of each counts.
"""
import argparse
import json
import math
import os
import subprocess
import sys
import time

REFERENCE = "faiss-hnsw-flat"
SYMPHONY = "symphonyqg"
SYMPHONY_ROUNDS = 3
EFS = "16,24,32,48,64,96,128,192,256,512"
FILTERED_EFS = "16,24,32,48,64,128"
KINDS = ["scalar", "binary", "none"]


def qps_at_recall(curve, recall):
    """Returns the queries per CPU second at a recall: the best point above it, or a logarithmic interpolation."""
    points = sorted((c["recall"], c["qps_cpu"]) for c in curve)
    above = [qps for r, qps in points if r >= recall]
    if not above:
        return None
    below = [p for p in points if p[0] < recall]
    best = max(above)
    if not below:
        return best
    (r0, q0), (r1, q1) = below[-1], next(p for p in points if p[0] >= recall)
    weight = (recall - r0) / (r1 - r0)
    return max(best, math.exp(math.log(q0) * (1 - weight) + math.log(q1) * weight))


def run_peer(args, engine):
    """Measures another engine in its own process. Returns its curve, and its curves with filters."""
    command = [sys.executable, os.path.join(args.bench, "run_vec.py"), "search", engine, args.data]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode:
        sys.exit(f"{engine} failed (does its index exist?)\n{process.stderr[-800:]}")
    with open(os.path.join(args.work, "results", f"search_{args.data}_{engine}.json")) as file:
        return json.load(file)


def run_symphony(args):
    """Measures SymphonyQG in this process, on one core. Builds its index if it does not exist. Returns its curve."""
    import numpy as np
    from rabitqlib import SymqgIndex

    data = os.path.join(args.work, "data", args.data)
    path = f"{data}.{SYMPHONY}.index"
    vectors = np.load(f"{data}.base.npy")
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    if not os.path.exists(path):
        index = SymqgIndex(vectors.shape[1], max_degree=32, seed=1)
        index.add(vectors, num_threads=0)
        index.save(path)
    index = SymqgIndex.load(path)
    queries = np.load(f"{data}.query.npy")
    queries /= np.linalg.norm(queries, axis=1, keepdims=True)
    truth = np.load(f"{data}.truth.npy")[:, :10]
    # As in flotilla-bench, a row that is as near as the last true one counts as a hit.
    similarity_min = np.einsum("qd,qd->q", queries, vectors[truth[:, -1]])[:, None] - 2e-6
    all_cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {int(args.core)})
    curve = []
    passes = 3
    for ef in map(int, EFS.split(",")):
        ids, _ = index.search(queries, 10, ef, num_threads=1)
        recall = float((np.einsum("qd,qkd->qk", queries, vectors[ids]) >= similarity_min).mean())
        started = time.thread_time()
        for _ in range(passes):
            index.search(queries, 10, ef, num_threads=1)
        curve.append({"ef": ef, "recall": recall, "qps_cpu": passes * len(queries) / (time.thread_time() - started)})
    os.sched_setaffinity(0, all_cores)
    return curve


def run_flotilla(args, kind, extra=()):
    """Runs `flotilla-bench engine` with one quantization on one core. Returns its result lines."""
    data = os.path.join(args.work, "data", args.data)
    truth = [f"{data}.truth.npy"] if "--truth" not in extra else []
    command = ["taskset", "-c", str(args.core), args.bin, "engine", "--vectors", f"{data}.base.npy"]
    command += ["--queries", f"{data}.query.npy", "--limit", "10", "--quantization", kind]
    command += ["--truth", *truth] if truth else []
    command += list(extra) if "--ef" in extra else ["--ef", EFS, *extra]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode:
        sys.exit(f"flotilla-bench failed on {kind}: {process.stderr[-800:]}")
    lines = [json.loads(line) for line in process.stdout.splitlines() if line.startswith("{")]
    for line in lines:
        line["qps_cpu"] = line.pop("cpu_qps")
    return lines


def fastest(curves):
    """Returns the fastest measurement of each point of several runs."""
    return [max(points, key=lambda point: point["qps_cpu"]) for points in zip(*curves)]


def measure(args):
    result = {"data": args.data, "reference": [], "ours": {}, "filtered": {}, "peers": {}}
    # The other engines run first, because one of them may be missing.
    peers = [engine for engine in args.peers.split(",") if engine]
    for engine in (engine for engine in peers if engine != SYMPHONY):
        peer_result = run_peer(args, engine)
        kept_keys = ("curve", "filtered", "rss_per_vec", "ref_before", "ref_after")
        result["peers"][engine] = {key: peer_result.get(key) for key in kept_keys}
    result["reference"].append(run_peer(args, REFERENCE)["curve"])
    kinds = args.kinds.split(",")
    symphony_runs, our_runs = [], {kind: [] for kind in kinds}
    for _ in range(SYMPHONY_ROUNDS if SYMPHONY in peers else 1):
        if SYMPHONY in peers:
            symphony_runs.append(run_symphony(args))
        for kind in kinds:
            our_runs[kind].append(run_flotilla(args, kind))
    result["ours"] = {kind: fastest(runs) for kind, runs in our_runs.items()}
    if symphony_runs:
        result["peers"][SYMPHONY] = {"curve": fastest(symphony_runs)}
    if args.records:
        with open(args.filters) as file:
            filters = json.load(file)
        for name, text in filters.items():
            truth = os.path.join(args.work, "data", f"{args.data}.truth.{name}.npy")
            extra = ["--records", args.records, "--filter", text, "--truth", truth, "--ef", FILTERED_EFS]
            result["filtered"][name] = run_flotilla(args, "scalar", extra)
    result["reference"].append(run_peer(args, REFERENCE)["curve"])
    return result


def ratios(result):
    """Returns the ratio to the reference at the same recall, for each engine."""
    by_engine = {}
    for recall in (0.95, 0.99):
        base = math.sqrt(qps_at_recall(result["reference"][0], recall) * qps_at_recall(result["reference"][1], recall))
        for kind, lines in result["ours"].items():
            qps = qps_at_recall(lines, recall)
            by_engine.setdefault(f"flotilla {kind}", {})[str(recall)] = qps and round(qps / base, 2)
        for engine, peer_result in result["peers"].items():
            # Each engine was measured together with its own run of the reference.
            peer_reference = [peer_result[key]["qps_cpu"] for key in ("ref_before", "ref_after") if peer_result.get(key)]
            reference_qps = next((c["qps_cpu"] for c in result["reference"][0] if c["ef"] == 64), None)
            scale = reference_qps / math.prod(peer_reference) ** (1 / len(peer_reference)) if peer_reference and reference_qps else 1.0
            qps = qps_at_recall(peer_result["curve"], recall)
            by_engine.setdefault(engine, {})[str(recall)] = qps and round(qps * scale / qps_at_recall(result["reference"][0], recall), 2)
    return by_engine


def draw(result, stem):
    import matplotlib

    matplotlib.use("svg")
    import matplotlib.pyplot as plt

    curves = {f"flotilla {kind}": lines for kind, lines in result["ours"].items()}
    curves |= {REFERENCE: result["reference"][0]}
    curves |= {engine: peer_result["curve"] for engine, peer_result in result["peers"].items()}

    def plot(axes, curve, label):
        points = sorted((c["recall"], c["qps_cpu"]) for c in curve if c["recall"] >= 0.8)
        style = "-o" if label.startswith("flotilla") else "--s"
        axes.plot(*zip(*points), style, label=label, markersize=3) if points else None

    figure, axes = plt.subplots(figsize=(8, 5))
    for label, curve in curves.items():
        plot(axes, curve, label)
    axes.set(xlabel="recall@10", ylabel="queries per CPU second", yscale="log", title=f"{result['data']}: one core")
    axes.grid(alpha=0.3)
    axes.legend(fontsize=8)
    figure.savefig(f"{stem}-recall.svg")

    if result["filtered"]:
        figure, all_axes = plt.subplots(1, len(result["filtered"]), figsize=(13, 4), squeeze=False)
        for axes, (name, lines) in zip(all_axes[0], result["filtered"].items()):
            plot(axes, lines, "flotilla scalar")
            for engine, peer_result in result["peers"].items():
                plot(axes, (peer_result.get("filtered") or {}).get(name, []), engine)
            axes.set(xlabel="recall@10", ylabel="queries per CPU second", yscale="log", title=f"filter {name}")
            axes.grid(alpha=0.3)
            axes.legend(fontsize=7)
        figure.tight_layout()
        figure.savefig(f"{stem}-filtered.svg")

    figure, axes = plt.subplots(figsize=(8, 5))
    floor = qps_at_recall(result["reference"][0], 0.95)
    sizes = {f"flotilla {kind}": lines[0]["bytes_per_vector"] for kind, lines in result["ours"].items()}
    sizes |= {engine: peer_result["rss_per_vec"] for engine, peer_result in result["peers"].items() if peer_result.get("rss_per_vec")}
    for label, size in sizes.items():
        fast = [c["recall"] for c in curves[label] if c["qps_cpu"] >= floor]
        if fast:
            axes.plot(size, max(fast), "o" if label.startswith("flotilla") else "s")
            axes.annotate(label, (size, max(fast)), fontsize=8, xytext=(4, 4), textcoords="offset points")
    axes.set(xlabel="bytes per vector, vectors included", ylabel="recall@10 at the reference's speed", title=result["data"])
    axes.grid(alpha=0.3)
    figure.savefig(f"{stem}-memory.svg")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin")
    parser.add_argument("--bench")
    parser.add_argument("--out")
    parser.add_argument("--draw")
    parser.add_argument("--data", default="P")
    parser.add_argument("--core", default="1")
    parser.add_argument("--peers", default="hnswlib")
    parser.add_argument("--kinds", default=",".join(KINDS))
    parser.add_argument("--records", help="records of the vectors, for searches with filters")
    parser.add_argument("--filters", help="JSON object with named filters; the truth files are DATA.truth.NAME.npy")
    args = parser.parse_args()
    if args.draw:
        with open(args.draw) as file:
            return draw(json.load(file), args.draw.removesuffix(".json"))
    if not (args.bin and args.bench and args.out):
        parser.error("--bin, --bench and --out are required")
    args.work = os.environ.get("BENCH_WORK") or os.path.expanduser("~/.cache/flotilla-bench")
    result = measure(args)
    result["ratios"] = ratios(result)
    with open(f"{args.out}.json", "w") as file:
        json.dump(result, file, indent=1)
    for engine, ratio_by_recall in result["ratios"].items():
        print(engine, ratio_by_recall)
    draw(result, args.out)


main()
