name: Bug report
description: Something does not work as the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Remove tokens, join commands and private keys from everything that you paste.
        To report a vulnerability, follow `SECURITY.md` instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Include the commands, labels and configuration. Mention any recent restart, upgrade or network fault.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `discovery --version`.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: >-
        The Linux distribution, how you installed discovery, the number of nodes and edges,
        and the versions of any container engine or client library.
  - type: textarea
    id: status
    attributes:
      label: Status
      description: >-
        The output of `discovery status`. If a name resolves wrongly or a call fails,
        also that of `discovery explain NAME` on the caller's host.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: The daemon's log around the time of the problem. Under systemd, run `journalctl -u discovery`.
      render: text
