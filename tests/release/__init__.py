"""The release checks: `make release-checks`.

`checks` divides each check into steps of some minutes, `runner` runs them, and `tallies` reads what they print.
`records` decides which steps are still due, and builds the table of docs/conformance.md.
"""
