"""The deploy stage, which runs the manual's deployment steps under systemd and in the image.

pytest collects the check_*.py files only if they are named. .ci/stage runs each through isolate.sh, which cleans up its
processes, mounts and files in /run. DEPLOY_FILES is the directory that download.sh and build_image.sh have filled.
"""
