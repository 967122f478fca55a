"""What later builds keep: the data of every release, and the interface of the last. See tests/fixtures/README.md."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FIXTURES = ROOT / "tests" / "fixtures"
FIRST_RELEASE = "51fa2d1"
# Release -> the highest feature level that it supports, oldest first.
LEVELS = {
    FIRST_RELEASE: 1,
    "a197609c": 2,
    "48b3056b": 3,
    "47fa2cc3": 4,
    "261a0db0": 5,
    "f1abdd5b": 6,
    "245dbc21": 7,
    "150772a0": 8,
}
RELEASES = list(LEVELS)
LAST_RELEASE = RELEASES[-1]
# The lowest feature level at which this build serves.
FLOOR_LEVEL = 8
# The highest feature level that this build supports.
LATEST_LEVEL = 9
# Bounds every wait. Only a failing test waits this long, so it allows for a very busy machine.
LIMIT_S = 60.0
