FROM python:3.13-alpine
RUN pip install --no-cache-dir "gunicorn==23.*" "psycopg2-binary==2.9.*"
WORKDIR /app
COPY shop.py schema.sql ./
USER nobody
# Without keep-alive, each request is balanced separately, and no idle connection outlives a task.
CMD ["gunicorn", "--bind=:8000", "--threads=8", "--keep-alive=0", "shop:application"]
