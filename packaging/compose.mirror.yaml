services:
  mirror:
    image: localhost/qsfs:0.11.0
    command: mirror photos s3://my-bucket/qsfs --follow
    env_file: bucket.env
    network_mode: host
    restart: unless-stopped
    cap_drop: [ALL]
    volumes:
      - mirror:/var/lib/qsfs
volumes:
  mirror:
