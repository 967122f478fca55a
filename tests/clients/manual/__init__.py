"""Runs the shell blocks of the manual's pages. `pages` says what each page assumes, and `shell` runs it."""
