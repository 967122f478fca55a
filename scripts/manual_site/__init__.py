"""Builds the repository's Markdown into a site with mdBook. `scripts/docs` runs it.

The site has the layout of the repository, so relative links work in both. The pages are first copied to a temporary
directory, where they get what only the site has: mdBook's table of contents, generated pages, and rewritten links.
"""


class SiteError(Exception):
    """The site cannot be built, or is broken. The message has one line for each fault."""
