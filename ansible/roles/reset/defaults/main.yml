---
reset_packages: true
