version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: weekly }
    groups:
      compatible: { update-types: [minor, patch] }
    # Cargo.toml has the reason for each of these versions.
    ignore:
      - dependency-name: chitchat
      - dependency-name: idna_adapter
      - dependency-name: toml_edit
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
