"""Measures each interface against the native path. docs/benchmarks/interfaces.md describes the method.

- `load` has the shapes of the messages, and the meter of one row.
- `protocols` pushes and consumes with stock libraries, and `programs` with Trunkline's own clients and commands.
- `rows` lists the rows and measures them, and `table` prints the results.
"""
