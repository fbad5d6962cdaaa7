# Prometheus for a cluster with a key, scraped over TLS with a token. Put your machines' names into the first command
# and into the targets below. Run this once, as root, and copy the resulting files to the machines that use them:
#
#     openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -keyout ~/http.key -out ~/http.crt -subj /CN=rewind \
#         -addext subjectAltName=DNS:a.example,DNS:b.example,DNS:c.example
#     export REWIND_SERVERS=a.example:7070 REWIND_CREDENTIALS=~/cluster.key
#     (umask 077; /opt/rewind/bin/rewind token add prometheus > ~/rewind.token)
#
# On each node set up with ../systemd, one at a time:
#
#     install -o rewind -m 600 ~/http.crt ~/http.key /etc/rewind/
#     sed -i 's/^#http-/http-/' /etc/rewind/node.toml
#     systemctl restart rewind-node
#
# On the machine with Debian's Prometheus, in this folder. If it already scrapes other jobs, merge the settings below
# into its configuration and skip the fourth command:
#
#     install -o prometheus -m 600 ~/rewind.token /etc/prometheus/rewind.token
#     install -m 644 ~/http.crt /etc/prometheus/rewind.crt
#     install -m 644 alerts.yml /etc/prometheus/rewind-alerts.yml
#     install -m 644 --backup prometheus.yml /etc/prometheus/prometheus.yml
#     promtool check config /etc/prometheus/prometheus.yml
#     systemctl restart prometheus
rule_files: [rewind-alerts.yml]

# Prometheus shows alerts on its own page. To get notifications, add an Alertmanager:
#alerting: {alertmanagers: [{static_configs: [{targets: ["localhost:9093"]}]}]}

scrape_configs:
  # For several clusters, add one job each, with a name that begins with "rewind".
  - job_name: rewind
    scrape_interval: 10s
    # Remove these three lines for nodes with `metrics-open` or `insecure`.
    scheme: https
    tls_config: {ca_file: rewind.crt}
    authorization: {credentials_file: rewind.token}
    static_configs:
      - targets: ["a.example:7072", "b.example:7072", "c.example:7072"]

  # For standbys, which take the token of the cluster that they follow. Give each the certificate as above, with its
  # name in it, and restart rewind-standby. After a switch, move their targets to the job above.
  #- job_name: standby-rewind
  #  scrape_interval: 10s
  #  scheme: https
  #  tls_config: {ca_file: rewind.crt}
  #  authorization: {credentials_file: rewind.token}
  #  static_configs:
  #    - targets: ["d.example:7072", "e.example:7072", "f.example:7072"]
