# Settings for Zensical; build.py adds the navigation.
site_name: Overswarm
docs_dir: source
site_dir: site
use_directory_urls: false
theme:
  font: false # the reader's own fonts, instead of a download
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
