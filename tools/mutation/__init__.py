"""Remove the checks of the decision code one at a time, and report those that no fast test guards.

`areas.toml` lists the modules and their tests. `mutants` compiles all mutants into a module when it is
imported, so no file changes. `runner` runs the tests once, and then forks for each mutant.

mutmut supplies the mutations of operators and constants. Its own runner is not used, because it cannot remove
a single clause, and because it repeats every test that calls the mutated function.
"""
