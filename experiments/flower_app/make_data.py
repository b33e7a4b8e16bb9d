"""Writes example tables: ``python make_data.py FOLDER NODES`` makes ``FOLDER/server.csv``, ``0.csv``, ``1.csv``, ..."""

import sys
from pathlib import Path

from sklearn.datasets import load_breast_cancer


def main(folder: Path, nodes: int) -> None:
    """Divide scikit-learn's table of breast tumours between the server and the nodes."""
    data = load_breast_cancer(as_frame=True)
    table = data.data.assign(diagnosis=data.target_names[data.target])
    folder.mkdir(parents=True, exist_ok=True)
    for part, name in enumerate(["server", *range(nodes)]):
        table[part :: nodes + 1].to_csv(folder / f"{name}.csv", index=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
