"""The tests of edgekube. CONTRIBUTING.md describes the layout and explains how to run each suite."""
