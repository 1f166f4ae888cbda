name: Bug report
description: Report behavior that differs from the documentation.
body:
  - type: markdown
    attributes:
      value: >
        To report a vulnerability, use the repository's **Security** tab instead. Remove passwords
        from anything that you paste here.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the full error message, if there is one.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: A short program or command is best. If the bug is intermittent, say how often it occurs.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: leasehold and its Cargo features, the server, Rust and the operating system.
      placeholder: leasehold 0.1.0 with tls, Redis 7.2.11, Rust 1.100, Debian 12
    validations:
      required: true
  - type: dropdown
    id: topology
    attributes:
      label: Topology
      options: [Standalone, Sentinel, Cluster, Redlock, Other or unknown]
    validations:
      required: true
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: >
        The output of `leasehold doctor`, and any logs. The CLI logs with `--verbose`. A program
        that uses env_logger logs with `RUST_LOG=leasehold=trace`.
      render: text
