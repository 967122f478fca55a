"""The scripts, the checkers of the harness, and the budgets of locks."""
