"""What a node costs. `harness` measures, the suites beside it say what. See README.md."""
