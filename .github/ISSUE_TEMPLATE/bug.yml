name: Bug report
description: Something does not work as documented. For vulnerabilities, follow SECURITY.md instead.
body:
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands and the stack file, and say whether Docker Swarm behaves differently.
    validations:
      required: true
  - type: textarea
    attributes:
      label: Output of swarm doctor
      description: Run it as root on a manager and on the affected node. Remove names and addresses that you do not want to publish.
      render: text
    validations:
      required: true
  - type: textarea
    attributes:
      label: Versions
      description: Your distribution, and the output of `swarm --version`, `docker version` and `uname -r`.
      render: text
    validations:
      required: true
