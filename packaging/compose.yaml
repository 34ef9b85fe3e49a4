services:
  qsfs:
    image: localhost/qsfs:0.11.0
    command: init --location home --disk /disks/a --disk /disks/b --volume photos --no-mount
    network_mode: host
    restart: unless-stopped
    stop_grace_period: 25m
    healthcheck:
      test: [CMD, qsfs, health, --local]
    volumes:
      - qsfs:/var/lib/qsfs
      - /disks:/disks:rslave
volumes:
  qsfs:
