#!/usr/bin/env python3
"""Times reference re-identification code: clustering as in SpCL and MMT (faiss, a dense distance matrix,
scikit-learn's DBSCAN) and ranking as in torchreid's Python evaluation. Writes its data, timings and results to a
directory, for the benchmark that compares Evoring with it (`make bench-reid`).

    usual.py DIRECTORY NUM_IMAGES
"""

import json
import resource
import sys
import time
from pathlib import Path

import faiss
import numpy as np
from sklearn.cluster import DBSCAN

FEATURES = 2048
# Embedding size for ranking, small enough that computing distances is negligible.
FEW_FEATURES = 16
K1, K2, EPS, MIN_SAMPLES = 30, 6, 0.6, 4
QUERIES, GALLERY, GALLERY_PEOPLE, CAMERAS = 3368, 15913, 750, 6


def unit(rows):
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def around(rng, middles, people, noise):
    """Samples L2-normalized embeddings around each identity's centroid."""
    return unit(middles[people] + noise * rng.standard_normal((len(people), middles.shape[1]), dtype=np.float32))


def cluster(features):
    """k-reciprocal Jaccard distance with a dense matrix, then DBSCAN (SpCL's `compute_jaccard_distance`)."""
    count = len(features)
    index = faiss.IndexFlatL2(features.shape[1])
    index.add(features)
    _, rank = index.search(features, K1 + 1)

    def mutual(row, k):
        forward = rank[row, : k + 1]
        return forward[np.where(rank[forward, : k + 1] == row)[0]]

    wide = [mutual(row, K1) for row in range(count)]
    narrow = [mutual(row, int(np.around(K1 / 2))) for row in range(count)]
    weights = np.zeros((count, count), np.float32)
    for row in range(count):
        members = wide[row]
        for other in wide[row]:
            if len(np.intersect1d(narrow[other], wide[row])) > 2 / 3 * len(narrow[other]):
                members = np.append(members, narrow[other])
        members = np.unique(members)
        own = np.exp(-(2 - 2 * features[row] @ features[members].T))
        weights[row, members] = own / own.sum()
    averaged = np.zeros_like(weights)
    for row in range(count):
        averaged[row] = weights[rank[row, :K2]].mean(0)
    del weights
    having = [np.where(averaged[:, column] != 0)[0] for column in range(count)]
    distance = np.zeros((count, count), np.float32)
    for row in range(count):
        common = np.zeros(count, np.float32)
        for column in np.where(averaged[row] != 0)[0]:
            common[having[column]] += np.minimum(averaged[row, column], averaged[having[column], column])
        distance[row] = 1 - common / (2 - common)
    distance[distance < 0] = 0
    return DBSCAN(eps=EPS, min_samples=MIN_SAMPLES, metric="precomputed", n_jobs=-1).fit_predict(distance)


def rank(queries, gallery, people, cameras):
    """mAP and rank-1 as torchreid's `eval_market1501` computes them."""
    (wanted, seen), (own, theirs) = people, cameras
    distance = 2 - 2 * queries @ gallery.T
    order = np.argsort(distance, axis=1)
    matches = (seen[order] == wanted[:, None]).astype(np.int32)
    precisions, first = [], []
    for query in range(len(queries)):
        line = order[query]
        hits = matches[query][~((seen[line] == wanted[query]) & (theirs[line] == own[query]))]
        if not np.any(hits):
            continue
        first.append(hits[0])
        found = hits.cumsum()
        precision = found / (np.arange(len(hits)) + 1.0) * hits
        precisions.append(precision.sum() / hits.sum())
    return np.mean(precisions), np.mean(first)


def main():
    folder, count = Path(sys.argv[1]), int(sys.argv[2])
    rng = np.random.default_rng(0)
    people = rng.integers(0, count // 17, count)
    middles = rng.standard_normal((count // 17, FEATURES), dtype=np.float32)
    features = around(rng, middles, people, 1.5)
    features.tofile(folder / "features.f32")
    people.astype("<i4").tofile(folder / "people.i32")
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    began = time.perf_counter()
    labels = cluster(features)
    clustered = time.perf_counter() - began
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    labels.astype("<i4").tofile(folder / "labels.i32")
    del features

    wanted, seen = np.arange(QUERIES) % GALLERY_PEOPLE, rng.integers(0, GALLERY_PEOPLE, GALLERY)
    own, theirs = rng.integers(0, CAMERAS, QUERIES), rng.integers(0, CAMERAS, GALLERY)
    middles = rng.standard_normal((GALLERY_PEOPLE, FEW_FEATURES), dtype=np.float32)
    queries, gallery = around(rng, middles, wanted, 0.5), around(rng, middles, seen, 0.5)
    queries.tofile(folder / "queries.f32")
    gallery.tofile(folder / "gallery.f32")
    np.stack([wanted, own], 1).astype("<i4").tofile(folder / "wanted.i32")
    np.stack([seen, theirs], 1).astype("<i4").tofile(folder / "seen.i32")
    began = time.perf_counter()
    precision, first = rank(queries, gallery, (wanted, seen), (own, theirs))
    ranked = time.perf_counter() - began
    result = {
        "cluster_seconds": clustered,
        "cluster_megabytes": memory / 1e3,
        "clusters": int(labels.max()) + 1,
        "rank_seconds": ranked,
        "mAP": float(precision),
        "rank_1": float(first),
    }
    (folder / "usual.json").write_text(json.dumps(result))
    print(result)


if __name__ == "__main__":
    main()
